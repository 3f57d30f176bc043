"""Decides how many messages a worker reads ahead from a broker that pushes them.

A quorum queue writes each acknowledgement to its log before it delivers the next message, so one message per slot costs
a disk sync per task. While tasks are short and frequent, a worker therefore holds about 50 ms of work.

A change replaces the consumer, and lowering the count marks the waiting messages as redelivered. The count therefore
only grows, until tasks become slow or rare. After each stall, it takes more short tasks to raise it again.
"""

from __future__ import annotations

from celeriac.transports.delivery import BATCH_MAX

_WORK_S = 0.050
#: A lower count per slot is not worth a new consumer.
_MIN_COUNT = 4
#: Tasks per second, below which the acknowledgements cause no noticeable delay.
_MIN_RATE = 16
#: The number of tasks from which a count is computed.
_MIN_SAMPLE, _MAX_SAMPLE = 16, 4096
_IDLE_S = 1.0


class ReadAheadSize:
    """Follows the run times of a pool's tasks. All times are monotonic.

    Attributes:
        per_slot: The number of messages to hold for each slot, or 0 if the configured prefetch count applies.
    """

    def __init__(self) -> None:
        self.per_slot = 0
        self._sample_size = _MIN_SAMPLE
        self._count = 0
        self._busy_s = self._started_at = self._finished_at = 0.0

    def record_tasks(self, count: int, busy_s: float, now: float) -> None:
        """Record that a slot has finished some tasks, which took `busy_s` in total."""
        self.reset_if_idle(now)
        self._count, self._busy_s, self._finished_at = self._count + count, self._busy_s + busy_s, now
        if self._count < max(self._sample_size, self.per_slot):
            return
        fitting = (
            BATCH_MAX if self._busy_s <= 0 else min(int(_WORK_S * self._count / self._busy_s), BATCH_MAX)
        )
        if self._count < (now - self._started_at) * _MIN_RATE:
            self.per_slot = 0
        elif fitting >= max(2 * self.per_slot, _MIN_COUNT):
            self.per_slot = fitting
        elif self.per_slot:
            self._sample_size = max(self._sample_size // 2, _MIN_SAMPLE)
        self._start_sample(now)

    def record_stall(self, now: float) -> None:
        """Record that messages have waited too long."""
        self.per_slot, self._sample_size = 0, min(self._sample_size * 4, _MAX_SAMPLE)
        self._start_sample(now)

    def reset_if_idle(self, now: float) -> None:
        """Stop reading ahead if no task has finished for a while."""
        if now - self._finished_at > _IDLE_S:
            self.per_slot = 0
            self._start_sample(now)

    def _start_sample(self, now: float) -> None:
        self._count, self._busy_s, self._started_at = 0, 0.0, now
