"""Deadlines, calls with a timeout, and backoff."""

import math
import threading

import pytest

from celeriac.system.backoff import Backoff
from celeriac.system.deadlines import DeadlineExceeded, call_with_timeout, deadline, start_call, time_left_s


def test_nested_deadline_shortens_but_cannot_extend_the_budget() -> None:
    with deadline(1000):
        with deadline(5000), deadline(None):
            assert 100 < time_left_s() <= 1000
        with deadline(0):
            assert time_left_s(5) == 0
        assert time_left_s(5) == 5
    assert time_left_s() == math.inf


def test_call_sees_the_callers_deadline() -> None:
    with deadline(1000):
        assert 100 < call_with_timeout(time_left_s, 5000) <= 1000


def test_call_raises_the_functions_own_error() -> None:
    with pytest.raises(ZeroDivisionError):
        call_with_timeout(lambda: 1 / 0, math.inf)


def test_hanging_call_times_out_and_does_not_block_the_next() -> None:
    release = threading.Event()
    try:
        with deadline(0.05), pytest.raises(DeadlineExceeded):
            call_with_timeout(release.wait, 1000)
        assert call_with_timeout(lambda: "answer", 1000) == "answer"
    finally:
        release.set()


def test_backoff_doubles_up_to_its_limit_and_starts_again_after_a_reset() -> None:
    backoff = Backoff(1, 5)
    delays = [backoff.next_delay_s() for _ in range(5000)]
    assert (delays[:4], delays[-1]) == ([1, 2, 4, 5], 5)
    backoff.reset()
    assert backoff.next_delay_s() == 1


def test_own_thread_is_new_and_ends_with_its_call():
    pooled = start_call(threading.current_thread).result(60)
    own = start_call(threading.current_thread, own_thread=True).result(60)
    own.join(30)

    assert own is not pooled
    assert not own.is_alive()
