"""Keeps a slow task from delaying the other work of its slot.

A slot runs tasks in its event loop, and batches its fetches, results, acknowledgements and events. A slow task would
hold all of these back. The slot therefore *releases* them: it requeues its prefetched messages without counting a
delivery, and writes everything that is buffered. This happens at the first of three opportunities:

1. Before the task starts, if its name is new to the slot or was slow recently.
2. In the slot's command thread, when the parent sees that the task has run for `SLOW_S`.
3. In the parent, if the task holds the GIL and so blocks that thread. The parent can requeue the messages and renew the
   lease (see `keeper`), but buffered results wait for the task.
"""

from __future__ import annotations

import fcntl
import os
import pickle
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from celery.utils.log import get_logger

from celeriac.pools.processes.messages import open_anonymous_file
from celeriac.transports.channel import LeasingChannel

#: A task that runs for longer than this is slow.
SLOW_S = 0.05
#: How many quick runs in a row it takes for a slow task to count as quick again.
_QUICK_RUNS = 4

logger = get_logger(__name__)


class PrefetchFile:
    """A file with the queues and delivery tags of a slot's latest batch. The parent creates it before forking."""

    def __init__(self) -> None:
        self._file = open_anonymous_file()

    def write(self, batch: Sequence[tuple[str, str]]) -> None:
        """Store a batch, replacing the previous one."""
        os.pwrite(self._file, pickle.dumps(batch, pickle.HIGHEST_PROTOCOL), 0)

    def read_last(self, count: int) -> Sequence[tuple[str, str]]:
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


class SlowTaskGuard:
    """Releases a slot's batched work when a task is slow. Create it in the slot's main thread.

    Attributes:
        consumer: The slot's consumer, once it exists.
    """

    def __init__(self, prefetched: PrefetchFile) -> None:
        self.consumer: Any = None
        self._prefetched = prefetched
        self._channel: LeasingChannel | None = None
        #: For each task name, how many more quick runs it needs to count as quick.
        self._quick_runs_needed: dict[str, int] = {}
        self._is_released = False
        # The main thread holds this except during a task, which is the only time that it does not use the consumer.
        self._consumer_lock = threading.Lock()
        self._consumer_lock.acquire()

    def watch_channel(self, channel: object) -> None:
        """Use the channel from which the slot consumes. RabbitMQ cannot requeue a message without counting it."""
        self._channel = channel if isinstance(channel, LeasingChannel) else None
        if self._channel is not None:
            self._channel.report_batches(self._prefetched.write)

    def prepare(self, name: str) -> int:
        """Release the batched work if a task may be slow, and return the number of messages that stay prefetched."""
        if self._quick_runs_needed.get(name, 1):
            self._release()
        return self._channel.undelivered_count if self._channel is not None else 0

    def enter_task(self) -> None:
        """Let the command thread use the consumer, because the task is starting."""
        self._consumer_lock.release()

    def leave_task(self) -> None:
        """Wait until the command thread is no longer using the consumer."""
        self._consumer_lock.acquire()

    def release_during_task(self) -> None:
        """Release the batched work from the command thread, if a task is running."""
        if self._consumer_lock.acquire(blocking=False):
            try:
                if not self._is_released:
                    self._release()
            finally:
                self._consumer_lock.release()

    def finish(self, name: str, duration_s: float) -> None:
        """Record a task's run time. Call this after the run has been removed from shared memory."""
        if duration_s > SLOW_S:
            self._quick_runs_needed[name] = _QUICK_RUNS
            if self._channel is not None and not self._is_released:
                # The parent may have requeued the batch, in which case it must not run here.
                with self._prefetched.locked():
                    self._channel.release_prefetched()
        elif needed := self._quick_runs_needed.get(name, 1):
            self._quick_runs_needed[name] = needed - 1
        if self._is_released:
            self._is_released = False
            if self._channel is not None:
                self._channel.lease.resume_renewals()

    def _release(self) -> None:
        self._is_released = True
        try:
            if self._channel is not None:
                self._channel.lease.suspend_renewals()
                self._channel.release_prefetched()
            if self.consumer.event_dispatcher:
                self.consumer.event_dispatcher.flush()
        except (
            Exception
        ) as error:  # The event loop repeats these writes, and reconnects if that is necessary.
            logger.warning("cannot write buffered acknowledgements and events before a slow task: %r", error)
