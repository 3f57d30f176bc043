"""A pure function that calculates how many units (slots, or workers with several slots) are needed.

The number of slots needed is the sum of two terms:
- To keep up: arrivals per second × seconds per task ÷ a target utilization of 0.8.
- To catch up, for each queue: waiting tasks × seconds per task ÷ the remaining time. The remaining time is half of
  `max_wait` minus the oldest task's age, and at least a tenth of `max_wait`. A task never counts as more than one slot.

Every waiting or running task counts as one slot if nothing has been measured yet, if the queue has no `max_wait`, or if
a task is already late.

To avoid flapping, the size grows above a utilization of 0.8 and shrinks only below 0.6, to the peak demand of the last
five `max_wait`. One `max_wait` must pass before a change of direction, and between two reductions.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

#: The utilization above which to add units, and below which to remove them.
GROW_ABOVE, SHRINK_BELOW = 0.8, 0.6
#: The minimum time between two increases. Each at most doubles the size.
GROW_EVERY_S = 2.0
#: The largest fraction of units to remove in one step.
SHRINK_BY = 0.25
#: Prevents floating-point error from rounding a whole number up.
_ROUNDING = 1e-6


@dataclass(frozen=True)
class ScalingBounds:
    """The minimum and maximum number of units, inclusive."""

    minimum: int
    maximum: int


@dataclass(frozen=True, kw_only=True)
class ScalingTiming:
    """The time constants that limit how quickly the number of units changes.

    Attributes:
        cool_down_s: The minimum time before a change of direction, and between two reductions.
        calm_s: The window whose peak demand is the lower limit for a reduction.
        arrivals_s: The window over which the arrival rate is averaged, to smooth out short bursts.
    """

    cool_down_s: float
    calm_s: float
    arrivals_s: float = 20.0

    @classmethod
    def from_max_waits(cls, max_waits_s: Iterable[float | None], *, least_s: float = 5.0) -> ScalingTiming:
        """Derive the time constants from the shortest `max_wait`. `least_s` is the minimum cool-down."""
        wait_s = min((wait for wait in max_waits_s if wait is not None), default=30.0)
        cool_down_s = min(max(wait_s, least_s), 60.0)
        return cls(
            cool_down_s=cool_down_s,
            calm_s=min(max(5 * wait_s, 12 * least_s), 300.0),
            arrivals_s=min(max(wait_s / 2, 20.0), 600.0),
        )


@dataclass(frozen=True, kw_only=True)
class ScalingState:
    """The state that one decision passes to the next. Times are monotonic seconds.

    Attributes:
        needs: The (time, units) peaks within the calm window that no later value exceeds.
        seen_at: The time of the previous decision.
        watched_since: The start of the current uninterrupted series of decisions.
    """

    needs: tuple[tuple[float, int], ...] = ()
    seen_at: float | None = None
    watched_since: float | None = None
    grown_at: float | None = None
    shrunk_at: float | None = None


@dataclass(frozen=True, kw_only=True)
class ScalingDecision:
    """The number of units to run now, the state for the next decision, and a short reason for the log."""

    units: int
    state: ScalingState
    reason: str


def decide_scaling(
    bounds: ScalingBounds,
    timing: ScalingTiming,
    state: ScalingState,
    demand: WorkloadDemand,
    *,
    units: int,
    now: float,
    slots_each: int = 1,
) -> ScalingDecision:
    """Return the number of units to run, which is always within `bounds`.

    Args:
        bounds: The configured range.
        timing: The time constants.
        state: The state from the previous decision.
        demand: The waiting and running tasks.
        units: The current number of units.
        now: Monotonic seconds.
        slots_each: The number of slots per unit.
    """
    wanted = _scaling_units_for_slots(demand.slots_needed(GROW_ABOVE), slots_each)
    wanted_with_margin = max(wanted, _scaling_units_for_slots(demand.slots_needed(SHRINK_BELOW), slots_each))
    floor = _scaling_units_for_slots(demand.waiting_and_running_count, slots_each)
    state = _add_demand_sample(state, timing, wanted_with_margin, now)
    target, reason = units, "enough"
    if units < bounds.minimum or units > bounds.maximum:
        target, reason = min(max(units, bounds.minimum), bounds.maximum), "outside the configured range"
    elif wanted > units:
        if _has_duration_elapsed(state.shrunk_at, timing.cool_down_s, now) and _has_duration_elapsed(
            state.grown_at, GROW_EVERY_S, now
        ):
            target, reason = min(wanted, max(2 * units, 1), bounds.maximum), _describe_demand(demand)
        else:
            reason = "cooling down"
    else:
        enough = max(floor, bounds.minimum, *(need for _, need in state.needs))
        is_calm = state.watched_since is not None and now - state.watched_since >= timing.calm_s
        cooled = _has_duration_elapsed(state.grown_at, timing.cool_down_s, now) and _has_duration_elapsed(
            state.shrunk_at, timing.cool_down_s, now
        )
        if enough < units and is_calm and cooled:
            step = max(int(units * SHRINK_BY), 1)
            target, reason = (
                max(enough, units - step),
                f"at most {enough} needed in the last {timing.calm_s:g}s",
            )
    if target > units:
        state = replace(state, grown_at=now)
    elif target < units:
        state = replace(state, shrunk_at=now)
    return ScalingDecision(units=target, state=state, reason=reason)


def _scaling_units_for_slots(slots: float, slots_each: int) -> int:
    return math.ceil(slots / slots_each - _ROUNDING)


def _has_duration_elapsed(since: float | None, span_s: float, now: float) -> bool:
    return since is None or now - since >= span_s


def _add_demand_sample(state: ScalingState, timing: ScalingTiming, need: int, now: float) -> ScalingState:
    # After a gap in the observations, start a new window instead of assuming that demand was low.
    is_gap = state.seen_at is None or now - state.seen_at > timing.calm_s
    history = () if is_gap else state.needs
    needs = tuple(
        (at, past_need) for at, past_need in history if at > now - timing.calm_s and past_need > need
    )
    since = now if is_gap else state.watched_since
    return replace(state, needs=(*needs, (now, need)), seen_at=now, watched_since=since)


def _describe_demand(demand: WorkloadDemand) -> str:
    ages = [
        backlog.oldest_age_s
        for backlog in demand.lines
        if backlog.messages and backlog.oldest_age_s is not None
    ]
    oldest = f", oldest {max(ages):.1f}s" if ages else ""
    late = " (over max_wait)" if any(backlog.exceeds_max_wait for backlog in demand.lines) else ""
    # A worker's share of a queue can be fractional.
    return f"{math.ceil(demand.waiting_task_count)} waiting{oldest}{late}, {demand.running} running"


#: Fractions of `max_wait`: the target waiting time, and the minimum remaining time.
_TARGET_WAIT, _MIN_REMAINING = 0.5, 0.1


@dataclass(frozen=True, kw_only=True)
class QueueBacklog:
    """The waiting tasks of one queue, or one worker's share of them.

    Attributes:
        messages: The number of ready and due tasks.
        oldest_age_s: The age of the oldest, or None if it is unknown or the queue is empty.
        max_wait_s: The queue's `max_wait`, if it has one.
    """

    messages: float
    oldest_age_s: float | None = None
    max_wait_s: float | None = None

    @property
    def exceeds_max_wait(self) -> bool:
        """Whether the oldest task has waited longer than `max_wait`."""
        return (
            self.messages > 0 and self.max_wait_s is not None and (self.oldest_age_s or 0.0) > self.max_wait_s
        )

    @property
    def time_left_to_start_tasks_s(self) -> float | None:
        """The remaining time in which to start the waiting tasks, or None if the queue has no `max_wait`."""
        if self.max_wait_s is None:
            return None
        return max(
            self.max_wait_s * _TARGET_WAIT - (self.oldest_age_s or 0.0), self.max_wait_s * _MIN_REMAINING
        )


@dataclass(frozen=True, kw_only=True)
class ArrivalRateAndDuration:
    """The recent arrival rate and the mean task duration. Each is None until it has been measured."""

    arrivals_per_s: float | None = None
    task_s: float | None = None


@dataclass(frozen=True, kw_only=True)
class WorkloadDemand:
    """The backlog of each queue, the number of running tasks, and the measured rates."""

    lines: tuple[QueueBacklog, ...]
    running: int
    rates: ArrivalRateAndDuration = ArrivalRateAndDuration()

    @property
    def waiting_task_count(self) -> float:
        """The number of waiting tasks in all queues."""
        return sum(backlog.messages for backlog in self.lines)

    @property
    def waiting_and_running_count(self) -> float:
        """The number of waiting and running tasks."""
        return self.waiting_task_count + self.running

    def slots_needed(self, load: float) -> float:
        """Return the number of slots needed, for a target utilization of `load`."""
        task_s, arrivals_per_s = self.rates.task_s, self.rates.arrivals_per_s
        if task_s is None or arrivals_per_s is None:
            return self.waiting_and_running_count
        keep_up = arrivals_per_s * task_s / load
        if any(backlog.exceeds_max_wait for backlog in self.lines):
            return max(self.waiting_and_running_count, keep_up)
        times_left_s = [
            time_left_s
            for backlog in self.lines
            if backlog.messages and (time_left_s := backlog.time_left_to_start_tasks_s) is not None
        ]
        # A running task that outlasts the remaining time does not free its slot for the backlog.
        held = self.running * min(1.0, task_s / min(times_left_s)) if times_left_s else 0.0
        catch_up = sum(
            backlog.messages * _slots_needed_per_waiting_task(backlog, task_s) for backlog in self.lines
        )
        return min(max(keep_up, held) + catch_up, max(self.waiting_and_running_count, keep_up))


def _slots_needed_per_waiting_task(backlog: QueueBacklog, task_s: float) -> float:
    time_left_s = backlog.time_left_to_start_tasks_s
    return 1.0 if time_left_s is None else min(1.0, task_s / time_left_s)
