"""Celery's `rate_limit`, which applies to a whole worker and is therefore shared by its slots."""

import fcntl
import hashlib
import os
import struct
import time
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, override

from celery.worker import state
from celery.worker.request import Request
from kombu.message import Message
from kombu.utils.limits import TokenBucket

from celeriac.message import TaskMessage
from celeriac.protocols import WorkerConsumer
from celeriac.system.private_files import open_anonymous_file

#: A digest of the task's name, and the monotonic time of its latest start.
_RECORD = struct.Struct("<16sd")
#: The key in `delivery_info` of a message to which the parent applies the limit.
_LIMITED_BY_PARENT = "is_limited_by_parent"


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

    @override
    def add(self, item: tuple[Request, int]) -> None:
        """Add a request and its cost in tokens. One that has already waited in the parent goes first, at no cost."""
        request = item[0]
        if request.message.delivery_info.get(_LIMITED_BY_PARENT):
            self.contents.appendleft((request, 0))
        else:
            self.contents.append(item)

    @override
    def can_consume(self, tokens: int = 1) -> bool:
        """Take the token if it is available."""
        if not tokens:
            return True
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

    @override
    def expected_time(self, tokens: int = 1) -> float:
        """Return the seconds until the next token. Celery calls this right after `can_consume` has refused."""
        return self._wait_s


class RateLimitQueues[T]:
    """The items that wait in a dispatcher for their tasks' limits. In a slot, they could end up behind a slow task."""

    def __init__(self, starts: SharedRateLimitFile) -> None:
        self._starts = starts
        self._queues: dict[str, deque[T]] = {}

    def __len__(self) -> int:
        return sum(map(len, tuple(self._queues.values()))) if self._queues else 0

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._queues.values())

    def mark_if_limited(self, message: Message, consumer: WorkerConsumer) -> None:
        """Mark a message that must wait here. A slot applies the limit to any other, or discards it without waiting."""
        name = message.headers.get("task")
        if not isinstance(name, str) or not _interval_s(consumer, name):
            return
        task = TaskMessage(headers=message.headers)
        if not task.has_expired and task.id not in state.revoked:
            message.delivery_info[_LIMITED_BY_PARENT] = True

    def add_if_marked(self, message: Message, item: T) -> bool:
        """Add the item of a message that `mark_if_limited` has marked, and return whether it had."""
        if is_marked := _LIMITED_BY_PARENT in message.delivery_info:
            self._queues.setdefault(message.headers["task"], deque()).append(item)
        return is_marked

    def release(self, consumer: WorkerConsumer) -> tuple[list[T], float | None]:
        """Remove the items that may start. Return them, and the seconds until the next one may, if any remain."""
        released: list[T] = []
        waits_s = []
        for name, queue in list(self._queues.items()):
            interval_s = _interval_s(consumer, name)
            while queue:
                if wait_s := self._starts.acquire(name, interval_s):
                    waits_s.append(wait_s)
                    break
                released.append(queue.popleft())
            else:
                del self._queues[name]
        return released, min(waits_s, default=None)

    def remove_if(self, is_removed: Callable[[T], bool]) -> None:
        """Remove the items for which `is_removed` returns True, asking in order."""
        for name, queue in list(self._queues.items()):
            if kept := deque(item for item in queue if not is_removed(item)):
                self._queues[name] = kept
            else:
                del self._queues[name]


def _interval_s(consumer: Any, name: str) -> float:
    bucket = consumer.task_buckets.get(name)
    return 0.0 if bucket is None or consumer.disable_rate_limits else float(1 / bucket.fill_rate)
