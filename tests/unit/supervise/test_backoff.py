"""The delays before a process is started again."""

from datetime import timedelta

from celeriac.supervise.process import (
    FIRST_RESTART_DELAY,
    HEALTHY_RUN_DURATION,
    MAX_RESTART_DELAY,
    RestartBackoff,
)


def test_delays_double_up_to_the_cap():
    backoff = RestartBackoff()
    delays = [backoff.next_delay(timedelta(seconds=1)) for _ in range(9)]
    assert delays[:4] == [
        FIRST_RESTART_DELAY,
        FIRST_RESTART_DELAY * 2,
        FIRST_RESTART_DELAY * 4,
        FIRST_RESTART_DELAY * 8,
    ]
    assert delays[-2:] == [MAX_RESTART_DELAY, MAX_RESTART_DELAY]


def test_a_process_that_was_healthy_starts_again_from_the_first_delay():
    backoff = RestartBackoff()
    for _ in range(6):
        backoff.next_delay(timedelta(seconds=1))
    assert backoff.next_delay(HEALTHY_RUN_DURATION) == FIRST_RESTART_DELAY
    assert backoff.failures == 1


def test_failing_for_days_overflows_nothing():
    backoff = RestartBackoff()
    for _ in range(3000):
        assert backoff.next_delay(timedelta()) <= MAX_RESTART_DELAY
