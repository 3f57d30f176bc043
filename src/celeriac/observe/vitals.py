"""What a worker knows about itself: its clock, its longest-running tasks, and how its memory develops.

The worker updates this with each heartbeat. Other processes read it from the heartbeat file, or ask for it by remote
control.
"""

import os
import time
from collections import deque
from collections.abc import Hashable, Iterable
from itertools import batched, pairwise
from typing import Any

import msgspec

from celeriac.observe.usage import private_memory_bytes
from celeriac.observe.worker_errors import LoggedError
from celeriac.system.progress_marks import ProgressReport, last_report

#: Growth below this is not worth an operator's attention.
MIN_GROWTH_BYTES = 100 * 2**20
_MIN_RUNNING_S = 5.0
_MAX_RUNNING_TASKS, _MAX_NAME_CHARS = 50, 200
#: How many younger calls a report lists, over all tasks.
_MAX_YOUNGER_CALLS = 100
#: A trend is judged by the lowest values in this many consecutive parts of the samples.
_PARTS = 6
#: The samples of tasks of random size look like a trend now and then, but not this many times in a row.
_CONFIRMATIONS = 6
#: Each level has one point for every `_STRIDE` points of the level below. Together they span days.
_LEVELS, _POINTS, _STRIDE = 8, 4 * _PARTS, 4


class LongRun(msgspec.Struct, frozen=True):
    """The oldest running call of a task, and how many calls of that task have been running for several seconds.

    Attributes:
        younger: The id and the run time of the other calls, oldest first. The list may be incomplete.
    """

    task: str
    task_id: str
    running_s: float
    calls: int = 1
    younger: tuple[tuple[str, float], ...] = ()


class MemoryGrowth(msgspec.Struct, frozen=True):
    """How much one process of a worker has grown within `over_s`."""

    pid: int
    from_bytes: int
    to_bytes: int
    over_s: float

    @property
    def grown_bytes(self) -> int:
        """The size of the increase."""
        return self.to_bytes - self.from_bytes


class Vitals(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's report on itself.

    Attributes:
        at: The time of the report according to the worker's clock, in epoch seconds.
        running: The tasks that have been running for several seconds, the longest first.
        memory_bytes: The memory of the worker's main process and pool processes, without mapped files.
        leak: The process that has grown most, out of those that grow from one task to the next without levelling off.
        growth: The process that has grown most since it started, for whatever reason.
        is_memory_limited: Whether `max_memory_per_child` replaces the processes that grow.
        busiest_tasks: The names of the tasks that it has started most often.
        reports: The last progress report of the tasks in `running`, by task id.
        slots, up_s, errors: Its size, its uptime and its latest errors. Only a reply to remote control has them.
    """

    at: float
    running: tuple[LongRun, ...] = ()
    memory_bytes: int = 0
    leak: MemoryGrowth | None = None
    growth: MemoryGrowth | None = None
    is_memory_limited: bool = False
    busiest_tasks: tuple[str, ...] = ()
    reports: dict[str, ProgressReport] = {}
    slots: int = 0
    up_s: float = 0.0
    errors: tuple[LoggedError, ...] = ()


def decode_vitals(encoded: bytes) -> Vitals | None:
    """Decode the vitals in a heartbeat file. Return None if it has none, or if they were read during a write."""
    try:
        return msgspec.json.decode(encoded, type=Vitals)
    except ValueError:
        return None


class MemoryTrend:
    """Tells a leak in one process from a cache that fills once, and from tasks that need much memory briefly.

    Attributes:
        leak: The growth of the process if it is currently leaking.
        growth: Its growth since the first sample.
    """

    def __init__(self, pid: int, at: float, size_bytes: int) -> None:
        self.leak: MemoryGrowth | None = None
        self.growth = MemoryGrowth(pid, size_bytes, size_bytes, 0.0)
        self._started_at = at
        self._activity: Hashable = None
        self._samples = self._rising_samples = 0
        self._levels: list[deque[tuple[int, float]]] = [deque(maxlen=_POINTS) for _ in range(_LEVELS)]

    def add(self, at: float, size_bytes: int, activity: Hashable) -> None:
        """Add a sample. Only the first of consecutive samples with the same `activity` counts towards a leak."""
        pid = self.growth.pid
        self.growth = MemoryGrowth(pid, self.growth.from_bytes, size_bytes, at - self._started_at)
        if activity == self._activity:
            return
        self._activity = activity
        self._samples += 1
        self._levels[0].append((size_bytes, at))
        for depth, (finer, coarser) in enumerate(pairwise(self._levels), 1):
            if self._samples % _STRIDE**depth == 0:
                coarser.append(min(list(finer)[-_STRIDE:]))
        # The coarsest level goes furthest back.
        start = next(filter(None, map(_start_of_steady_growth, reversed(self._levels))), None)
        self._rising_samples = 0 if start is None else self._rising_samples + 1
        self.leak = None
        if start and self._rising_samples >= _CONFIRMATIONS and size_bytes - start[0] >= MIN_GROWTH_BYTES:
            self.leak = MemoryGrowth(pid, start[0], size_bytes, at - start[1])


def _start_of_steady_growth(level: deque[tuple[int, float]]) -> tuple[int, float] | None:
    """Return the first size and time of a series if its low points rise throughout, and by a lot."""
    width = len(level) // _PARTS
    if width < 3:
        return None
    points = list(level)[-width * _PARTS :]
    lows = [min(chunk) for chunk in batched(points, width)]
    total = lows[-1][0] - lows[0][0]
    is_steady = all(later[0] - earlier[0] >= total / (3 * _PARTS) for earlier, later in pairwise(lows))
    return lows[0] if is_steady and total >= max(MIN_GROWTH_BYTES, lows[0][0] / 4) else None


class VitalsMonitor:
    """Keeps the vitals of the worker in this process up to date."""

    def __init__(self) -> None:
        self._trends: dict[int, MemoryTrend] = {}

    def measure(self, worker: Any, requests: Iterable[Any], started: dict[str, int]) -> Vitals:
        """Sample the memory, and return the current vitals.

        Args:
            worker: Celery's `WorkController`.
            requests: The requests that it is running.
            started: The number of tasks that it has started, by name.
        """
        now, own_pid = time.time(), os.getpid()
        oldest_first = sorted(
            (each for each in requests if each.time_start), key=lambda each: each.time_start
        )
        oldest_by_pid = {each.worker_pid or own_pid: each.id for each in reversed(oldest_first)}
        pids = {own_pid, *(pid for pid in worker.pool.info.get("processes", ()) if isinstance(pid, int))}
        self._sample_memory(pids, oldest_by_pid, sum(started.values()))
        trends = self._trends.values()
        leak = max((trend.leak for trend in trends if trend.leak), key=_grown_bytes, default=None)
        growth = max((trend.growth for trend in trends), key=_grown_bytes, default=None)
        largest = leak or growth
        running = _long_runs(oldest_first, now)
        ids = [task_id for run in running for task_id in (run.task_id, *dict(run.younger))]
        return Vitals(
            at=now,
            running=running,
            reports={task_id: report for task_id in ids if (report := last_report(task_id))},
            memory_bytes=sum(trend.growth.to_bytes for trend in trends),
            leak=leak,
            growth=growth,
            is_memory_limited=bool(worker.max_memory_per_child and largest and largest.pid != own_pid),
            busiest_tasks=tuple(
                name[:_MAX_NAME_CHARS] for name in sorted(started, key=started.__getitem__, reverse=True)[:3]
            ),
        )

    def _sample_memory(self, pids: set[int], oldest_task_by_pid: dict[int, str], started: int) -> None:
        now, trends = time.monotonic(), {}
        for pid in pids:
            if size := private_memory_bytes(pid):
                trend = trends[pid] = self._trends.get(pid) or MemoryTrend(pid, now, size)
                # One long task may build up memory legitimately, so it gives only one sample. So does a quiet period.
                trend.add(now, size, oldest_task_by_pid.get(pid) or (started, size >> 20))
        self._trends = trends


def _grown_bytes(growth: MemoryGrowth) -> int:
    return growth.grown_bytes


def _long_runs(oldest_first: list[Any], now: float) -> tuple[LongRun, ...]:
    by_task: dict[str, list[Any]] = {}
    for request in oldest_first:
        if now - request.time_start >= _MIN_RUNNING_S:
            by_task.setdefault(request.name, []).append(request)
    runs, room = [], _MAX_YOUNGER_CALLS
    for name, calls in list(by_task.items())[:_MAX_RUNNING_TASKS]:
        oldest, *younger = ((call.id[:_MAX_NAME_CHARS], now - call.time_start) for call in calls[: room + 1])
        runs.append(LongRun(name[:_MAX_NAME_CHARS], *oldest, len(calls), tuple(younger)))
        room -= len(younger)
    return tuple(runs)
