"""The polling interval while waiting for a result."""

from celeriac.backends.sqlite import MAX_POLL_INTERVAL_S, MIN_POLL_INTERVAL_S, poll_interval_s
from celeriac.backends.waiting import max_poll_pause_s


def test_pauses_grow_with_the_wait_between_their_bounds() -> None:
    assert poll_interval_s(0.0, 0.0) == MIN_POLL_INTERVAL_S
    assert poll_interval_s(0.4, 0.0) == 0.02
    assert poll_interval_s(3600.0, 0.0) == MAX_POLL_INTERVAL_S


def test_the_caller_may_ask_for_shorter_pauses_but_not_for_a_busy_loop() -> None:
    assert max_poll_pause_s(10.0, 0.01) == 0.01
    assert max_poll_pause_s(10.0, 0.0) == 0.001
    assert max_poll_pause_s(0.5, None) == 0.5


def test_slow_read_lengthens_the_poll_interval() -> None:
    assert poll_interval_s(0.0, 0.2) == 0.4
    assert poll_interval_s(0.0, 0.0002) == MIN_POLL_INTERVAL_S
