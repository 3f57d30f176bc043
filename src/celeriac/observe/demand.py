"""How many slots a workload needs."""

import heapq
import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

#: Queues grow during bursts if slots are busier than this on average.
TARGET_UTILIZATION = 0.7
#: The part of `max_wait` that tasks may spend in the queue. The rest is a margin for fetching and for variation.
_WAIT_MARGIN = 0.5
#: The fraction of tasks that may be late.
_LATE_SHARE = 0.01
MAX_SLOTS = 100_000


class Arrival(NamedTuple):
    """A task that became ready at `at`, occupies a slot for `run_s`, and should start within `max_wait_s`."""

    at: float
    run_s: float
    max_wait_s: float = math.inf


def slots_needed_for_load(busy_slots: float) -> int:
    """Return the slots needed for this average number of running tasks, which is the rate times the run time."""
    return max(math.ceil(round(busy_slots / TARGET_UTILIZATION, 6)), 1)


def peak_load(arrivals: Sequence[Arrival], window_s: float) -> float:
    """Return the average number of slots that the arrivals of the busiest window need. They must be sorted."""
    times = [arrival.at for arrival in arrivals]
    work_s = [0.0, *accumulate(arrival.run_s for arrival in arrivals)]
    in_windows = (work_s[bisect_left(times, at + window_s)] - work_s[index] for index, at in enumerate(times))
    return max(in_windows, default=0.0) / window_s


def slots_needed_for_max_wait(arrivals: Sequence[Arrival]) -> int:
    """Return the fewest slots with which these tasks would have started in time. They must be sorted."""
    allowed = _LATE_SHARE * sum(math.isfinite(arrival.max_wait_s) for arrival in arrivals)
    candidates = range(1, min(len(arrivals), MAX_SLOTS) + 1)
    return 1 + bisect_left(candidates, True, key=lambda slots: _count_late(arrivals, slots) <= allowed)


def _count_late(arrivals: Sequence[Arrival], slots: int) -> int:
    """Simulate a first-in, first-out queue."""
    free_at, late = [-math.inf] * slots, 0
    for at, run_s, max_wait_s in arrivals:
        start = max(at, free_at[0])
        late += start - at > _WAIT_MARGIN * max_wait_s
        heapq.heapreplace(free_at, start + run_s)
    return late
