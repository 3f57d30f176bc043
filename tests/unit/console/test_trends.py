"""How long until a queue is empty, by what was seen of it."""

import pytest

from celeriac.console.trends import QueueDrainEstimator
from celeriac.control.broker import QueueReport
from celeriac.system.clock import Clock


def queue(ready: int) -> QueueReport:
    unknown = dict.fromkeys(("delayed", "unacked", "oldest_age_s", "max_wait_s", "max_length", "consumers"))
    return QueueReport(
        name="default", ready=ready, is_late=False, is_unread=False, letters=None, is_declared=True, **unknown
    )


@pytest.mark.parametrize(
    ("lengths", "empty_in_s"),
    [
        ([100], None),
        ([100, 80], 40.0),
        ([100, 100], None),
        ([100, 150], None),
        ([100, 0], None),
        ([1000] + [100 - number for number in range(15)], 860.0),
    ],
)
def test_shrinking_queue_has_an_estimated_time_to_empty(lengths, empty_in_s):
    now = [0.0]
    trends = QueueDrainEstimator(Clock(steady=lambda: now[0]))
    for length in lengths:
        now[0] += 10
        trends.record_queue_lengths([queue(length)])
    assert trends.estimate_seconds_until_empty(queue(lengths[-1])) == empty_in_s
