"""Keeps a slow task from delaying the other work of its slot.

A slot runs tasks in its event loop, and batches its fetches, results and acknowledgements. A slow task would
hold all of these back. The slot therefore *releases* them: it requeues its prefetched messages without counting a
delivery, and writes everything that is buffered.

If a task's name is new to the slot or was slow recently, that happens before the task starts. Otherwise, the parent
notices when the task has run for `SLOW_S`. It requeues the messages itself, because the task may hold
the GIL, and tells the slot's command thread to write the buffers.
"""

from __future__ import annotations

import fcntl
import os
import pickle
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from celery.utils.log import get_logger

from celeriac.system.forks import delay_forks
from celeriac.system.private_files import open_anonymous_file
from celeriac.transports.channel import LeasingChannel
from celeriac.transports.unacked import UnackedMessageTracker

#: A task that runs for longer than this is slow.
SLOW_S = 0.05
#: How many quick runs in a row it takes for a slow task to count as quick again.
_QUICK_RUNS = 4
#: The interpreter's switch interval while the command thread competes with a task for the GIL.
_SWITCH_INTERVAL_S = 0.0002

logger = get_logger("celeriac.pools.processes.slow_tasks")  # The name that logging settings use.


class PrefetchedMessagesFile:
    """A file with the queues and delivery tags of a slot's latest batch. The parent creates it before forking."""

    def __init__(self) -> None:
        self._file = open_anonymous_file()

    def write(self, batch: Sequence[tuple[str, str]]) -> None:
        """Store a batch, replacing the previous one."""
        os.pwrite(self._file, pickle.dumps(batch, pickle.HIGHEST_PROTOCOL), 0)

    def read_last_messages(self, count: int) -> Sequence[tuple[str, str]]:
        """Return the last `count` messages of the batch."""
        # Only this worker's own child can write to the file. The rest of a longer, earlier batch is ignored.
        batch = pickle.loads(os.pread(self._file, os.fstat(self._file).st_size, 0))  # noqa: S301
        return list(batch[-count:])

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep the slot and the parent from requeuing the batch at the same time."""
        fcntl.lockf(self._file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN)

    def close(self) -> None:
        os.close(self._file)


class SlowTaskWorkReleaser:
    """Releases a slot's batched work when a task is slow. Create it in the slot's main thread."""

    def __init__(self, prefetched: PrefetchedMessagesFile) -> None:
        self._prefetched = prefetched
        self._channel: LeasingChannel | None = None
        self._qos: UnackedMessageTracker | None = None
        #: For each task name, how many more quick runs it needs to count as quick.
        self._quick_runs_needed: dict[str, int] = {}
        self._is_flushed = False
        self._prefetched_count = 0
        # The main thread holds this except during a task, which is the only time that it does not use the consumer.
        self._consumer_lock = threading.Lock()
        self._consumer_lock.acquire()

    def set_consumer_channel(self, channel: Any) -> None:
        """Use the channel from which the slot consumes. One whose messages come from the parent prefetches none."""
        self._qos = channel.qos if isinstance(channel.qos, UnackedMessageTracker) else None
        self._channel = channel if isinstance(channel, LeasingChannel) else None
        if self._channel is not None:
            self._channel.set_batch_callback(self._prefetched.write)
            self._channel.qos.waits_for_end_of_delivery = True

    def release_work_if_slow(self, name: str) -> int:
        """Release the batched work if a task may be slow, and return the number of messages that stay prefetched."""
        if self._quick_runs_needed.get(name, 1):
            if self._channel is not None:
                self._channel.requeue_prefetched_messages()
            self._flush_acks()
        self._prefetched_count = self._channel.prefetched_count if self._channel is not None else 0
        return self._prefetched_count

    def unlock_consumer_for_task_start(self) -> None:
        """Let the command thread use the consumer, because the task is starting."""
        self._consumer_lock.release()

    def lock_consumer_after_task_end(self) -> None:
        """Wait until the command thread is no longer using the consumer."""
        self._consumer_lock.acquire()

    def flush_acks_during_task(self) -> None:
        """Write the buffers from the command thread, if a task is running."""
        if self._is_flushed or not self._consumer_lock.acquire(blocking=False):
            return
        # SQLite gives up the GIL for every row. Waiting 5 ms each time would keep the file locked for seconds.
        interval_s = sys.getswitchinterval()
        sys.setswitchinterval(_SWITCH_INTERVAL_S)
        try:
            with delay_forks():
                self._flush_acks()
        finally:
            sys.setswitchinterval(interval_s)
            self._consumer_lock.release()

    def record_run_time(self, name: str, duration_s: float) -> None:
        """Record a task's run time. Call this after the run has been removed from shared memory."""
        channel, is_slow = self._channel, duration_s > SLOW_S
        if is_slow:
            self._quick_runs_needed[name] = _QUICK_RUNS
        elif needed := self._quick_runs_needed.get(name, 1):
            self._quick_runs_needed[name] = needed - 1
        if channel is not None and (channel.is_batch_stalled or (is_slow and self._prefetched_count)):
            # The parent may have requeued the batch already, in which case it must not run here.
            with self._prefetched.locked():
                channel.requeue_prefetched_messages()
        if self._is_flushed:
            self._is_flushed = False
            if channel is not None:
                channel.lease.resume_renewals()

    def _flush_acks(self) -> None:
        self._is_flushed = True
        try:
            if self._channel is not None:
                self._channel.lease.suspend_renewals()
            if self._qos is not None:
                self._qos.write_acks()
        except Exception as error:
            # The event loop repeats these writes, and reconnects if that is necessary.
            logger.warning("cannot write buffered acknowledgements before a slow task: %r", error)
