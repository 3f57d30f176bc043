"""The decision how many slots or workers there should be."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from celeriac.executors.autoscale import ScalingBounds, ScalingDecision
from celeriac.executors.autoscale.controller import ArrivalRateAndDurationEstimator
from celeriac.executors.autoscale.decision import (
    ArrivalRateAndDuration,
    QueueBacklog,
    ScalingState,
    ScalingTiming,
    WorkloadDemand,
    decide_scaling,
)

BOUNDS = ScalingBounds(2, 8)
PACE = ScalingTiming.from_max_waits([2.0])
IDLE = WorkloadDemand(lines=(QueueBacklog(messages=0, max_wait_s=2.0),), running=0)


def waiting(
    messages: float, age_s: float = 0.0, *, running: int = 0, task_s: float | None = None, per_s: float = 0.0
) -> WorkloadDemand:
    rates = (
        ArrivalRateAndDuration()
        if task_s is None
        else ArrivalRateAndDuration(arrivals_per_s=per_s, task_s=task_s)
    )
    line = QueueBacklog(messages=messages, oldest_age_s=age_s if messages else None, max_wait_s=2.0)
    return WorkloadDemand(lines=(line,), running=running, rates=rates)


def once(demand: WorkloadDemand, *, units: int, bounds: ScalingBounds = BOUNDS, slots_each: int = 1) -> int:
    return decide_scaling(
        bounds, PACE, ScalingState(), demand, units=units, now=1000.0, slots_each=slots_each
    ).units


def follow(
    demands: list[WorkloadDemand],
    *,
    bounds: ScalingBounds = BOUNDS,
    units: int = 2,
    step_s: float = 1.0,
    pace: ScalingTiming = PACE,
) -> list[tuple[float, int]]:
    """Decide once per demand; give (when, units) of all."""
    memory, seen, now = ScalingState(), [(0.0, units)], 0.0
    for demand in demands:
        now += step_s
        decision = decide_scaling(bounds, pace, memory, demand, units=units, now=now)
        memory, units = decision.state, decision.units
        seen.append((now, units))
    return seen


def test_before_anything_was_measured_each_message_is_worth_a_slot() -> None:
    assert once(waiting(1, running=2), units=2) == 3


def test_short_tasks_with_time_to_wait_need_no_further_slot() -> None:
    assert once(waiting(20, 0.1, running=2, task_s=0.02), units=2) == 2


def test_backlog_near_its_max_wait_needs_more_slots() -> None:
    assert once(waiting(20, 0.9, running=2, task_s=0.02), units=2) > 2


def test_late_message_scales_up_to_the_maximum() -> None:
    assert once(waiting(20, 2.1, running=2, task_s=0.001), units=4) == 8


def test_arrivals_above_four_fifths_of_the_slots_need_more_before_anything_waits() -> None:
    assert once(waiting(0, running=4, task_s=0.5, per_s=7.2), units=4) == 5
    assert once(waiting(0, running=4, task_s=0.5, per_s=6.0), units=4) == 4


def test_one_scaling_step_at_most_doubles_the_size() -> None:
    assert once(waiting(500, 1.9), units=2) == 4


def test_pool_scales_from_zero_only_when_work_arrives() -> None:
    assert once(waiting(1), units=0, bounds=ScalingBounds(0, 5)) == 1
    assert once(IDLE, units=0, bounds=ScalingBounds(0, 5)) == 0


def test_a_worker_of_many_slots_is_counted_by_its_slots() -> None:
    assert once(waiting(8, running=8), units=1, bounds=ScalingBounds(1, 9), slots_each=8) == 2
    assert once(waiting(9, running=8), units=2, bounds=ScalingBounds(1, 9), slots_each=8) == 3


def test_a_queue_without_an_objective_counts_by_its_messages() -> None:
    demand = WorkloadDemand(
        lines=(QueueBacklog(messages=4),),
        running=0,
        rates=ArrivalRateAndDuration(arrivals_per_s=0.0, task_s=0.01),
    )
    assert once(demand, units=3) == 4


def test_bounds_take_precedence_over_the_cool_down() -> None:
    just_now = ScalingState(grown_at=1000.0, shrunk_at=1000.0)
    assert decide_scaling(BOUNDS, PACE, just_now, IDLE, units=11, now=1000.0).units == 8
    assert decide_scaling(BOUNDS, PACE, just_now, IDLE, units=1, now=1000.0).units == 2


def test_sustained_overload_reaches_the_upper_bound() -> None:
    assert follow([waiting(100, 3.0, running=2)] * 10)[-1][1] == 8


def test_idle_pool_returns_to_its_minimum_gradually() -> None:
    seen = follow([waiting(100, 3.0, running=8)] * 10 + [IDLE] * 120)
    assert seen[-1][1] == 2
    shrinking = [units for _, units in seen[10:]]
    assert all(before - after <= 2 for before, after in pairwise(shrinking))


def test_scaler_keeps_a_slot_for_each_running_task() -> None:
    assert follow([waiting(100, 3.0, running=8)] * 10 + [waiting(0, running=5)] * 200)[-1][1] == 5


def test_bursts_within_the_calm_window_do_not_make_it_flap() -> None:
    round_ = [waiting(30, 1.5, running=2)] * 3 + [IDLE] * 20
    units = [it for _, it in follow(round_ * 10)]
    assert units[-1] == 8
    assert sum(before != after for before, after in pairwise(units)) == 2


def test_gap_in_observations_restarts_the_calm_window() -> None:
    pace = ScalingTiming(cool_down_s=5.0, calm_s=30.0)
    memory = ScalingState(needs=((0.0, 1),), seen_at=29.0, watched_since=0.0)
    assert decide_scaling(BOUNDS, pace, memory, IDLE, units=8, now=31.0).units == 6
    assert decide_scaling(BOUNDS, pace, memory, IDLE, units=8, now=60.0).units == 8


def test_the_pace_follows_the_strictest_objective() -> None:
    assert ScalingTiming.from_max_waits([2.0, 60.0]) == ScalingTiming(cool_down_s=5.0, calm_s=60.0)
    assert ScalingTiming.from_max_waits([900.0]) == ScalingTiming(
        cool_down_s=60.0, calm_s=300.0, arrivals_s=450.0
    )
    assert ScalingTiming.from_max_waits([None]) == ScalingTiming(cool_down_s=30.0, calm_s=150.0)


def test_the_meter_measures_arrivals_and_run_time() -> None:
    meter, ended = ArrivalRateAndDurationEstimator(), 0
    for second in range(60):
        ended += 4  # four slots, always busy with tasks of a second; a message more waits each second
        rates = meter.add_sample(float(second), ended=ended, running=4, waiting=second)
    assert rates.task_s is not None and abs(rates.task_s - 1.0) < 0.01
    assert rates.arrivals_per_s is not None and abs(rates.arrivals_per_s - 5.0) < 0.01


def test_rate_estimator_has_no_estimate_before_a_task_has_ended() -> None:
    meter = ArrivalRateAndDurationEstimator()
    for second in range(9):
        assert meter.add_sample(float(second), ended=0, running=4, waiting=9) == ArrivalRateAndDuration()


lines = st.builds(
    QueueBacklog,
    messages=st.floats(0, 10_000),
    oldest_age_s=st.none() | st.floats(0, 10_000),
    max_wait_s=st.none() | st.floats(0.1, 10_000),
)
rates = st.builds(
    ArrivalRateAndDuration,
    arrivals_per_s=st.none() | st.floats(0, 10_000),
    task_s=st.none() | st.floats(0, 10_000),
)
demands = st.builds(
    WorkloadDemand, lines=st.lists(lines, max_size=4).map(tuple), running=st.integers(0, 1000), rates=rates
)
bounds_ = st.tuples(st.integers(0, 50), st.integers(1, 50)).map(lambda it: ScalingBounds(min(it), max(it)))


@st.composite
def histories(draw: st.DrawFn) -> tuple[ScalingBounds, ScalingTiming, list[tuple[float, ScalingDecision]]]:
    bounds, pace = draw(bounds_), ScalingTiming.from_max_waits([draw(st.none() | st.floats(0.1, 2000))])
    units = draw(st.integers(bounds.minimum, bounds.maximum))
    slots_each = draw(st.integers(1, 20))
    memory, now, made = ScalingState(), draw(st.floats(0, 1e9)), []
    for span, demand in draw(st.lists(st.tuples(st.floats(0.01, 100), demands), max_size=60)):
        now += span
        decision = decide_scaling(bounds, pace, memory, demand, units=units, now=now, slots_each=slots_each)
        memory, units = decision.state, decision.units
        made.append((now, decision))
    return bounds, pace, made


@given(histories())
@settings(deadline=None, max_examples=40)
def test_scaler_stays_within_its_bounds(
    history: tuple[ScalingBounds, ScalingTiming, list[tuple[float, ScalingDecision]]],
) -> None:
    bounds, _, made = history
    assert all(bounds.minimum <= decision.units <= bounds.maximum for _, decision in made)


@given(histories())
@settings(deadline=None, max_examples=40)
def test_scaler_never_reverses_direction_within_the_cool_down(
    history: tuple[ScalingBounds, ScalingTiming, list[tuple[float, ScalingDecision]]],
) -> None:
    _, pace, made = history
    last: tuple[float, int] | None = None
    for (_, before), (now, after) in pairwise(made):
        change = after.units - before.units
        if not change:
            continue
        sign = 1 if change > 0 else -1
        if last is not None and last[1] != sign:
            assert now - last[0] >= pace.cool_down_s
        last = (now, sign)


@given(bounds_, st.floats(0.1, 2000), st.floats(0.5, 20))
@settings(deadline=None, max_examples=40)
@pytest.mark.slow
def test_overload_scales_to_the_maximum_and_idleness_to_the_minimum(
    bounds: ScalingBounds, max_wait_s: float, step_s: float
) -> None:
    pace = ScalingTiming.from_max_waits([max_wait_s])
    late = QueueBacklog(messages=1000, oldest_age_s=max_wait_s * 2, max_wait_s=max_wait_s)
    busy = [WorkloadDemand(lines=(late,), running=bounds.maximum)] * int(40 / step_s + 12)
    idle = [WorkloadDemand(lines=(), running=0)] * int(((bounds.maximum + 2) * 60 + 700) / step_s)
    up = follow(busy, bounds=bounds, units=bounds.minimum, step_s=step_s, pace=pace)
    assert up[-1][1] == bounds.maximum
    assert (
        follow(busy + idle, bounds=bounds, units=bounds.minimum, step_s=step_s, pace=pace)[-1][1]
        == bounds.minimum
    )
