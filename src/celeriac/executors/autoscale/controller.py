"""The stateful part of autoscaling, which turns successive queue measurements into decisions."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from celeriac.executors.autoscale.decision import (
    ArrivalRateAndDuration,
    QueueBacklog,
    ScalingBounds,
    ScalingDecision,
    ScalingState,
    ScalingTiming,
    WorkloadDemand,
    decide_scaling,
)


@dataclass(frozen=True, kw_only=True)
class QueueSample:
    """One measurement of a queue.

    Attributes:
        messages: The number of ready and due tasks.
        oldest_age_s: The age of the oldest task, or None if it is unknown or the queue is empty.
        consumers: The number of workers that consume the queue, or None if it is unknown.
    """

    name: str
    messages: int
    oldest_age_s: float | None = None
    consumers: int | None = None


class ScalingController:
    """Makes repeated scaling decisions for one worker or one pool.

    Args:
        max_waits_s: The `max_wait` of each queue, or None for a queue without one.
        slots_each: The number of slots per unit.
        is_shared: Whether it scales one worker's slots, and therefore counts only that worker's share of each queue.
    """

    def __init__(
        self, max_waits_s: Mapping[str, float | None], *, slots_each: int = 1, is_shared: bool = False
    ) -> None:
        self._max_waits_s = max_waits_s
        self._slots_each = slots_each
        self._is_shared = is_shared
        # Use a longer cool-down for workers, which take seconds to start.
        self.pace = ScalingTiming.from_max_waits(max_waits_s.values(), least_s=5.0 if is_shared else 15.0)
        self._state = ScalingState()
        self._estimator = ArrivalRateAndDurationEstimator(self.pace.arrivals_s)
        self._nonempty_since: dict[str, float] = {}

    def decide_size(
        self,
        bounds: ScalingBounds,
        samples: Iterable[QueueSample],
        *,
        units: int,
        running: int,
        ended: int,
        now: float,
        held: int = 0,
    ) -> ScalingDecision:
        """Return the number of units to run.

        Args:
            bounds: The configured range.
            samples: The latest measurement of each queue.
            units: The current number of units.
            running: The number of running tasks.
            ended: The number of tasks that have finished since startup.
            now: Monotonic seconds.
            held: The number of prefetched tasks that have not started.
        """
        relevant = [sample for sample in samples if sample.name in self._max_waits_s]
        waiting = sum(self._worker_share_of_messages(sample) for sample in relevant) + held
        rates = self._estimator.add_sample(now, ended=ended, running=running, waiting=waiting)
        backlogs = [self._estimate_backlog(sample, rates, running, now) for sample in relevant]
        if held:
            backlogs.append(QueueBacklog(messages=held, max_wait_s=self._shortest_max_wait()))
        demand = WorkloadDemand(lines=tuple(backlogs), running=running, rates=rates)
        decision = decide_scaling(
            bounds, self.pace, self._state, demand, units=units, now=now, slots_each=self._slots_each
        )
        self._state = decision.state
        return decision

    def _worker_share_of_messages(self, sample: QueueSample) -> float:
        return sample.messages / max(sample.consumers or 1, 1) if self._is_shared else sample.messages

    def _shortest_max_wait(self) -> float | None:
        return min(
            (max_wait_s for max_wait_s in self._max_waits_s.values() if max_wait_s is not None), default=None
        )

    def _estimate_backlog(
        self, sample: QueueSample, rates: ArrivalRateAndDuration, running: int, now: float
    ) -> QueueBacklog:
        share = self._worker_share_of_messages(sample)
        age_s = sample.oldest_age_s
        if not sample.messages:
            self._nonempty_since.pop(sample.name, None)
        elif age_s is None:
            age_s = now - self._nonempty_since.setdefault(sample.name, now)
            if rates.task_s is not None and running:
                # A queue can stay non-empty while its tasks move through quickly.
                age_s = min(age_s, share * rates.task_s / running)
        return QueueBacklog(messages=share, oldest_age_s=age_s, max_wait_s=self._max_waits_s[sample.name])


#: The time constant of the moving average of task duration, which changes slowly.
_DURATION_WINDOW_S = 120.0


class ArrivalRateAndDurationEstimator:
    """Estimates the arrival rate and the task duration with exponential moving averages.

    Args:
        arrivals_s: The time constant for the arrival rate.
    """

    def __init__(self, arrivals_s: float = 20.0) -> None:
        self._arrivals_s = arrivals_s
        self._last: tuple[float, int, float] | None = None
        self._seconds = self._arrived = self._busy_s = self._ended = 0.0

    def add_sample(self, at: float, *, ended: int, running: int, waiting: float) -> ArrivalRateAndDuration:
        """Add a measurement taken at the monotonic time `at`, and return the updated estimates.

        `ended` is the total number of finished tasks. If it has decreased, the measurement only sets a new baseline.
        """
        last, self._last = self._last, (at, ended, running + waiting)
        if last is None or ended < last[1] or at <= last[0]:
            return self._current_estimates()
        elapsed, new = at - last[0], ended - last[1]
        # Arrivals are the finished tasks plus the increase in waiting and running tasks.
        arrivals = max(new + running + waiting - last[2], 0.0)
        arrivals_decay, duration_decay = (
            math.exp(-elapsed / self._arrivals_s),
            math.exp(-elapsed / _DURATION_WINDOW_S),
        )
        self._seconds = self._seconds * arrivals_decay + elapsed
        self._arrived = self._arrived * arrivals_decay + arrivals
        self._busy_s = self._busy_s * duration_decay + running * elapsed
        self._ended = self._ended * duration_decay + new
        return self._current_estimates()

    def _current_estimates(self) -> ArrivalRateAndDuration:
        if self._ended < 1 or not self._seconds:
            return ArrivalRateAndDuration()
        return ArrivalRateAndDuration(
            arrivals_per_s=self._arrived / self._seconds, task_s=self._busy_s / self._ended
        )
