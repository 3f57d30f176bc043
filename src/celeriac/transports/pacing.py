"""Decides how many messages a worker reads ahead, and when it waits for more, on every broker.

A request for each message limits the rate of short tasks. While tasks are short and frequent, a worker therefore holds
about 50 ms of work. Giving messages back has a cost too, so after each stall it takes more short tasks to start again.

Short tasks that arrive one at a time would each cost a fetch, a result write and a wake-up. A consumer thus lingers
until 4 ms after its last batch, for as long as that yields larger batches. All processes on a host try lingering at
the same moments, because one that does not linger takes every message.
"""

#: The most messages that are read ahead for one slot.
BATCH_MAX = 256
_WORK_S = 0.050
#: A lower count per slot saves too little to start. Stopping gives messages back, so its threshold is lower.
_MIN_COUNT, _MIN_KEPT_COUNT = 4, 2
#: Tasks per second, below which the acknowledgements cause no noticeable delay.
_MIN_RATE = 16
#: The number of tasks from which a count is computed.
_MIN_SAMPLE, _MAX_SAMPLE = 16, 4096
_IDLE_S = 1.0
#: How long after a batch the next one is delayed while lingering.
_LINGER_S = 0.004
#: How many batches linger after that has paid off.
_LINGERING_BATCHES = 8
#: Otherwise, lingering is tried during the first part of each period of the monotonic clock.
_TRIAL_PERIOD_S, _TRIAL_S = 0.25, 0.005


def read_ahead_size(current: int, task_s: float) -> int:
    """Return how many messages to hold for tasks that take `task_s` each. A small rise keeps the `current` number."""
    fitting = BATCH_MAX if task_s <= 0 else min(int(_WORK_S / task_s), BATCH_MAX)
    return current if current <= fitting < min(2 * current, BATCH_MAX) else fitting


class Linger:
    """Decides how long a consumer lets messages collect. All times are monotonic."""

    def __init__(self) -> None:
        self._batches_left = 0
        self._received_at = 0.0

    def next_batch_at(self, now: float) -> float:
        """Return when the consumer should take its next batch. It lingers if that is later than `now`."""
        is_trial = now % _TRIAL_PERIOD_S < _TRIAL_S
        if self._batches_left or is_trial:
            return self._received_at + _LINGER_S
        return now

    def record_batch(self, size: int, now: float, *, has_lingered: bool) -> None:
        """Record how many messages the consumer has taken, which may be none."""
        if size:
            self._received_at = now
        if not has_lingered:
            return
        if size > 1:
            self._batches_left = _LINGERING_BATCHES
        elif self._batches_left:
            self._batches_left -= 1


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
        size = read_ahead_size(self.per_slot, self._busy_s / self._count)
        if self._count < (now - self._started_at) * _MIN_RATE or size < (
            _MIN_KEPT_COUNT if self.per_slot else _MIN_COUNT
        ):
            size = 0
        elif self.per_slot:
            self._sample_size = max(self._sample_size // 2, _MIN_SAMPLE)
        self.per_slot = size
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
