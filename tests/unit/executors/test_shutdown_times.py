"""When a shutdown reaches each stage, for each sequence of signals."""

import math

import pytest

from celeriac.executors.stopping import EXIT_AFTER_S, KILL_AFTER_S, ShutdownTimes, Stage

WARM, COLD = False, True


def times_after(*requests: bool, stop_timeout_s: float = 100, waits_twice: bool = False) -> ShutdownTimes:
    """Make the requests one second apart, starting at time 0. A cold shutdown waits 60 s."""
    times = ShutdownTimes(stop_timeout_s, 60, waits_twice=waits_twice)
    for now, is_cold in enumerate(requests):
        times.request(now, is_cold=is_cold)
    return times


@pytest.mark.parametrize(
    ("times", "interrupt_at"),
    [
        (times_after(WARM), 100),
        (times_after(WARM, WARM), 100),
        (times_after(COLD), 60),
        (times_after(COLD, WARM), 60),
        (times_after(WARM, COLD), 1),
        (times_after(WARM, COLD, waits_twice=True), 61),
        (times_after(COLD, COLD, waits_twice=True), 1),
    ],
)
def test_stages_follow_the_earliest_request(times: ShutdownTimes, interrupt_at: float) -> None:
    assert times.stage(interrupt_at - 0.1) is Stage.DRAINING
    assert times.stage(interrupt_at) is Stage.INTERRUPTING
    assert times.stage(interrupt_at + KILL_AFTER_S) is Stage.EXITING
    assert times.exit_at == interrupt_at + EXIT_AFTER_S


def test_worker_without_a_stop_timeout_drains_indefinitely() -> None:
    assert times_after().stage(1e9) is Stage.RUNNING
    times = times_after(WARM, stop_timeout_s=math.inf)
    assert (times.stage(1e9), times.exit_at) == (Stage.DRAINING, math.inf)


def test_spared_tasks_are_killed_only_after_a_second_cold_request() -> None:
    times = ShutdownTimes(math.inf, 60, waits_twice=False, spares_tasks=True)
    times.request(0, is_cold=True)
    assert (times.stage(1e9), times.exit_at) == (Stage.INTERRUPTING, math.inf)
    times.request(500, is_cold=True)
    assert times.stage(500) is Stage.INTERRUPTING
    assert times.stage(500 + KILL_AFTER_S) is Stage.EXITING
    assert times.exit_at == 500 + EXIT_AFTER_S


@pytest.mark.parametrize(
    ("deadline_s", "interrupt_at", "kill_at"), [(30, 20, 23.5), (10, 5, 7.5), (5, 2.5, 3.75), (1, 0.5, 0.75)]
)
def test_tasks_are_killed_before_the_platforms_deadline(deadline_s, interrupt_at, kill_at) -> None:
    times = ShutdownTimes(interrupt_at, interrupt_at, waits_twice=False, kill_timeout_s=deadline_s)
    times.request(100, is_cold=False)
    assert times.stage(100 + kill_at - 0.01) is Stage.INTERRUPTING
    assert times.stage(100 + kill_at) is Stage.EXITING


def test_third_cold_request_gives_up_at_once() -> None:
    times = times_after(COLD, COLD, COLD)
    assert (times.stage(2), times.exit_at) == (Stage.EXITING, 4)
