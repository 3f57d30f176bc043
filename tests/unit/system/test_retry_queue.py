"""Calls that are repeated in the background."""

import pytest

from celeriac.errors import CoordinationError
from celeriac.system.retry_queue import RetryQueue


@pytest.mark.parametrize(
    ("error", "expected"), [(CoordinationError, ["second", "first"]), (ValueError, ["second"])]
)
def test_failing_request_does_not_block_the_next(virtual_time, error, expected):
    requests, done = RetryQueue("test"), []

    def fail_until_overtaken():
        if not done:
            raise error("COORD-001", "refused")
        done.append("first")

    requests.add(fail_until_overtaken)
    requests.add(lambda: done.append("second"))
    virtual_time.advance(10)
    assert (done, len(requests)) == (expected, 0)


def test_call_is_repeated_until_it_stops_returning_false(virtual_time):
    queue, answers = RetryQueue("test"), [False, False, True, False]
    queue.add(lambda: answers.pop(0))
    virtual_time.advance(60)
    assert (answers, len(queue)) == ([False], 0)


@pytest.mark.parametrize(
    ("options", "expected"), [({}, [0, 1, 2]), ({"capacity": 2}, [1, 2]), ({"give_up_s": 30}, [])]
)
def test_call_outlasts_an_outage_unless_the_queue_has_a_bound(virtual_time, options, expected):
    queue, done, outage = RetryQueue("test", **options), [], [True]
    for number in range(3):
        queue.add(lambda number=number: not outage and done.append(number))
    virtual_time.advance(600)
    outage.clear()
    virtual_time.advance(10)
    assert (sorted(done), len(queue)) == (expected, 0)
