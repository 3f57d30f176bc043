"""Celery's `rate_limit`, which applies to a whole worker and is therefore shared by its slots."""

from __future__ import annotations

import fcntl
import hashlib
import os
import struct
import time

from kombu.utils.limits import TokenBucket

from celeriac.executors.processes.shared_files import open_anonymous_file

#: A digest of the task's name, and the monotonic time of its latest start.
_RECORD = struct.Struct("<16sd")


class SharedRateLimitFile:
    """A file with the latest start of each rate-limited task. The parent creates it before forking."""

    def __init__(self) -> None:
        self._file = open_anonymous_file()

    def acquire(self, name: str, interval_s: float, *, reserve: bool = False) -> float:
        """Return the seconds until `interval_s` has passed since the latest start, which may be 0.

        The caller's own start is recorded if it need not wait. With `reserve`, a future start is recorded too.
        """
        digest = hashlib.blake2b(name.encode(errors="replace"), digest_size=16).digest()
        # The kernel releases this lock if the slot is killed.
        fcntl.lockf(self._file, fcntl.LOCK_EX)
        try:
            starts = dict(_RECORD.iter_unpack(os.pread(self._file, os.fstat(self._file).st_size, 0)))
            now = time.monotonic()
            wait_s = max(float(starts[digest]) + interval_s - now, 0.0) if digest in starts else 0.0
            if reserve or not wait_s:
                position = list(starts).index(digest) if digest in starts else len(starts)
                os.pwrite(self._file, _RECORD.pack(digest, now + wait_s), position * _RECORD.size)
            return wait_s
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN)


class SharedTokenBucket(TokenBucket):
    """A bucket that holds one token, like Celery's, for all slots of a worker."""

    def __init__(self, starts: SharedRateLimitFile, name: str, fill_rate: float) -> None:
        super().__init__(fill_rate, capacity=1)
        self._starts, self._name = starts, name
        self._interval_s = 1 / fill_rate
        self._wait_s = 0.0
        self._turn_at: float | None = None

    def can_consume(self, tokens: int = 1) -> bool:
        """Take the token if it is available."""
        if self._turn_at is None:
            # Slots take turns in the order in which they asked. A changed rate starts a new sequence of turns.
            turns = f"{self._interval_s} {self._name}"
            self._turn_at = self._starts.acquire(turns, self._interval_s, reserve=True) + time.monotonic()
        # A slot may be late for its turn, so the time since the previous start is checked as well.
        until_turn_s = max(self._turn_at - time.monotonic(), 0.0)
        self._wait_s = until_turn_s or self._starts.acquire(self._name, self._interval_s)
        if not self._wait_s:
            self._turn_at = None
        return not self._wait_s

    def expected_time(self, tokens: int = 1) -> float:
        """Return the seconds until the next token. Celery calls this right after `can_consume` has refused."""
        return self._wait_s
