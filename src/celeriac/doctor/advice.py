"""Collects the recorded, waiting and running tasks of each pool, and turns them into sizing advice.

The present comes from the readings of the doctor's rules, so that the two cannot disagree.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from celeriac.app.pending_stores import PendingTasks
from celeriac.control.broker import QueueReport
from celeriac.control.fleet.worker_queries import pool_of_worker
from celeriac.doctor.finding import RuleDisabled, pools_consuming_queue
from celeriac.doctor.readings.snapshot import ReadingUnavailable, SystemSnapshot
from celeriac.observe.demand import Arrival, peak_load, slots_needed_for_load, slots_needed_for_max_wait
from celeriac.observe.sizing import (
    PoolAdvice,
    PoolLoad,
    classify_work,
    planned_slots,
    recommend_pool_settings,
)
from celeriac.observe.vitals import Vitals
from celeriac.pending import TaskFilter
from celeriac.plan import Policy, policy_for
from celeriac.protocols import BoundTask
from celeriac.records.stats import AttemptTiming, StatsPeriod, StatsRow, StatsStore
from celeriac.records.tally import AttemptTotals
from celeriac.runtime import System
from celeriac.tasks.coroutines import is_async_function
from celeriac.units import format_count

_MAX_TIMINGS, _MAX_SCANNED, _MAX_WAITING = 20_000, 5000, 20_000
#: The load is averaged over at least this long, and over three times `max_wait`, which absorbs shorter bursts.
_MIN_WINDOW_S, _WAITS_PER_WINDOW = 60.0, 3


def read_pool_advice(system: System, stats: StatsStore, period: StatsPeriod) -> list[PoolAdvice]:
    """Recommend settings for each pool whose queues had tasks in a period. The broker may be unavailable.

    Raises:
        RecordsError: If the records are unavailable.
    """
    rows = stats.stats_by_queue(period)
    active = [
        name for name, pool in system.plan.pools.items() if any(row.queue in pool.queues for row in rows)
    ]
    if not active:
        return []
    tasks: dict[str, BoundTask] = {}
    # An app is imported in the calling thread, because its modules may install signal handlers.
    with suppress(Exception):
        tasks = dict(system.app.tasks)
    snapshot = SystemSnapshot(system)
    snapshot.start_readings(("queues", "holders", "workers", "stuck", "changes"))
    timings = stats.newest_attempt_timings(period, _MAX_TIMINGS)
    return [
        recommend_pool_settings(
            name,
            system.plan.pools[name],
            _PoolObserver(snapshot, name, tasks, period, rows, timings).observe(),
        )
        for name in active
    ]


def _slots_needed_in_busiest_window(arrivals: list[Arrival], window_s: float) -> int:
    # A task that outlasts the window still occupies only one slot.
    within_window = [arrival._replace(run_s=min(arrival.run_s, window_s)) for arrival in arrivals]
    return slots_needed_for_load(peak_load(within_window, window_s))


class _PoolObserver:
    def __init__(
        self,
        snapshot: SystemSnapshot,
        name: str,
        tasks: dict[str, BoundTask],
        period: StatsPeriod,
        rows: list[StatsRow],
        timings: list[AttemptTiming],
    ) -> None:
        self._snapshot, self._plan, self._name, self._tasks = snapshot, snapshot.plan, name, tasks
        self._pool = pool = snapshot.plan.pools[name]
        self._period = period
        self._rows = sorted((row for row in rows if row.queue in pool.queues), key=lambda row: row.at)
        self._timings = [timing for timing in timings if timing.queue in pool.queues]
        self._caveats: dict[str, None] = {}
        self._totals = AttemptTotals()
        for row in self._rows:
            self._totals.merge(row.tally)
        self._max_wait_s = {queue: self._max_wait_of(queue) for queue in pool.queues}
        self._shares = {queue: self._share_of(queue) for queue in pool.queues}
        self._limited = {task for task in {timing.task for timing in self._timings} if self._is_limited(task)}

    def observe(self) -> PoolLoad:
        totals, snapshot = self._totals, self._snapshot
        self._note_slowdowns()
        queues = [queue for queue in self._read(snapshot.queues.result) if queue.name in self._max_wait_s]
        queues = [queue for queue in queues if queue.paused_at is None]
        names = {timing.task for timing in self._timings if timing.task in self._tasks}
        has_coroutines = any(is_async_function(self._tasks[name].run) for name in names if name)
        arrivals = sorted([*self._recorded_arrivals(), *self._waiting_arrivals(queues)])
        running = sum(
            consumer.running
            for consumer in self._read(snapshot.live_consumers)
            if pool_of_worker(consumer.name) == self._name
        )
        self._mention_limits(queues)
        times = [timing.started_at for timing in self._timings]
        return PoolLoad(
            totals=totals,
            slots=self._needed_slots(arrivals, running, has_coroutines),
            observed_s=max(
                max(times, default=0.0) - min(times, default=0.0),
                self._rows[-1].at - self._rows[0].at - self._period.interval_s,
            ),
            has_max_wait=math.isfinite(min(self._max_wait_s.values())),
            is_late=any(queue.is_late and not queue.is_unread for queue in queues),
            has_waited=self._has_waited(queues),
            longest_running_s=self._longest_running_s(),
            time_limit_s=self._time_limit_s(),
            has_coroutines=has_coroutines,
            caveats=tuple(self._caveats),
        )

    def _note_slowdowns(self) -> None:
        with suppress(ReadingUnavailable, RuleDisabled):
            for change, *_ in self._snapshot.changes.result():
                if change.signal == "slower" and set(change.queues) & set(self._pool.queues):
                    note = f"{change.task} has become slower, and more slots may make that worse; see celeriac doctor."
                    self._caveats[note] = None

    def _read[T](self, reading: Callable[[], Iterable[T]]) -> list[T]:
        try:
            return list(reading())
        except ReadingUnavailable as unavailable:
            self._caveats[f"Waiting or running tasks may be missing from this advice: {unavailable.why}."] = (
                None
            )
            return []

    def _max_wait_of(self, queue: str) -> float:
        declared = self._plan.queues.get(queue)
        return declared.max_wait.total_seconds() if declared and declared.max_wait else math.inf

    def _share_of(self, queue: str) -> float:
        """Return the part of a queue's work that falls to this pool."""
        slots = {
            name: planned_slots(self._plan.pools[name]) for name in pools_consuming_queue(self._plan, queue)
        }
        if len(slots) > 1:
            self._caveats[f'Queue "{queue}" is divided among its pools in proportion to their slots.'] = None
        return slots[self._name] / sum(slots.values()) if any(slots.values()) else 1 / len(slots)

    def _policy_of(self, task: str) -> Policy:
        return getattr(self._tasks.get(task), "policy", None) or policy_for(self._plan, task)

    def _is_limited(self, task: str | None) -> bool:
        """Return whether a task can wait for something other than a slot."""
        policy = self._policy_of(task or "")
        limits = (
            policy.concurrency,
            policy.rate,
            policy.rates,
            policy.limit,
            policy.breaker,
            policy.batch,
            policy.debounce,
        )
        return any(limits) or bool(getattr(self._tasks.get(task or ""), "rate_limit", None))

    def _recorded_arrivals(self) -> Iterator[Arrival]:
        for task, queue, started_at, wait_s, run_s in self._timings:
            if queue is not None:
                ready_at = started_at if task in self._limited else started_at - (wait_s or 0.0)
                yield Arrival(ready_at, run_s * self._shares[queue], self._max_wait_s[queue])

    def _waiting_arrivals(self, queues: list[QueueReport]) -> Iterator[Arrival]:
        """Yield the ready tasks of the queues that have a `max_wait`. In the others, a backlog is acceptable."""
        now, runs, work_s = self._snapshot.now, Counter[str | None](), dict[str | None, float]()
        for timing in self._timings:
            runs[timing.task] += 1
            work_s[timing.task] = work_s.get(timing.task, 0.0) + timing.run_s
        mean_s = self._totals.run.mean_s or 0.0
        for queue in queues:
            if not queue.ready or queue.max_wait_s is None:
                continue
            with PendingTasks(self._snapshot.system) as pending:
                tasks = pending.scan(TaskFilter(), queue.name, limit=_MAX_SCANNED, states=["ready"]).tasks
            last = oldest = now - (queue.oldest_age_s or 0.0)
            share = self._shares[queue.name]
            for task in tasks:
                last = max(task.waiting_since or oldest, oldest)
                if not self._is_limited(task.task):
                    run_s = work_s[task.task] / runs[task.task] if runs[task.task] else mean_s
                    yield Arrival(last, run_s * share, queue.max_wait_s)
            # Assume that the tasks which were not read have arrived evenly since then.
            unread = queue.ready - len(tasks) if len(tasks) in (0, _MAX_SCANNED) else 0
            points = min(unread, _MAX_WAITING)
            for index in range(points):
                at = last + (now - last) * index / points
                yield Arrival(at, mean_s * share * unread / points, queue.max_wait_s)

    def _needed_slots(self, arrivals: list[Arrival], running: int, has_coroutines: bool) -> int:
        totals, shortest_wait_s = self._totals, min(self._max_wait_s.values())
        speedup = 1.0
        if classify_work(self._pool, totals, has_coroutines=has_coroutines) == "cpu" and totals.run.mean_s:
            # With a CPU of their own, these tasks do not wait for one.
            speedup, running = min(totals.active_s / totals.measured / totals.run.mean_s, 1.0), 0
        arrivals = [arrival._replace(run_s=arrival.run_s * speedup) for arrival in arrivals]
        longest_s = totals.run.percentile(95) or 0.0
        if math.isfinite(shortest_wait_s):
            span_s = arrivals[-1].at - arrivals[0].at if arrivals else 0.0
            window_s = max(min(_MIN_WINDOW_S, span_s), _WAITS_PER_WINDOW * shortest_wait_s, longest_s)
            recent = max(
                _slots_needed_in_busiest_window(arrivals, window_s), slots_needed_for_max_wait(arrivals)
            )
        else:
            # Without a target, a backlog says nothing about the size. Count the work when it was done.
            window_s = max(_MIN_WINDOW_S, longest_s)
            done = sorted(
                Arrival(timing.started_at, timing.run_s * speedup * self._shares[timing.queue or ""])
                for timing in self._timings
            )
            recent = _slots_needed_in_busiest_window(done, window_s)
        # The timings cover only the newest runs, and the totals of the intervals cover the whole period.
        intervals = [
            Arrival(row.at, row.tally.run.total_s * speedup * self._shares[row.queue]) for row in self._rows
        ]
        interval_s = self._period.interval_s
        overall = peak_load(intervals, math.ceil(window_s / interval_s) * interval_s)
        return max(recent, slots_needed_for_load(overall), running)

    def _has_waited(self, queues: list[QueueReport]) -> bool:
        if any(queue.ready > planned_slots(self._pool) or queue.is_late for queue in queues):
            return True
        long_s = min(self._max_wait_s.values())
        if not math.isfinite(long_s):
            long_s = max(2 * (self._totals.run.percentile(95) or 0.0), 1.0)
        return (self._totals.wait.percentile(99) or 0.0) > long_s

    def _mention_limits(self, queues: list[QueueReport]) -> None:
        blocked = sum(
            queue.blocked_by.get(reason, 0) for queue in queues for reason in ("concurrency", "rate")
        )
        if blocked:
            tasks = format_count(blocked, "task")
            self._caveats[f"More slots do not help the {tasks} behind a limit; see celeriac limits."] = None

    def _longest_running_s(self) -> float:
        def read_vitals() -> Iterable[tuple[str, Vitals]]:
            return self._snapshot.workers.result().vitals.items()

        readings = self._read(read_vitals)
        stuck = {
            task.run.task
            for task in self._read(self._snapshot.stuck.result)
            if task.usual or task.stall_after
        }
        runs = [
            run
            for worker, vitals in readings
            if pool_of_worker(worker) == self._name
            for run in vitals.running
        ]
        for task in sorted(stuck & {run.task for run in runs}):
            self._caveats[f"A stuck call of {task} is occupying a slot; see celeriac doctor."] = None
        return max((run.running_s for run in runs if run.task not in stuck), default=0.0)

    def _time_limit_s(self) -> float:
        plan, pool = self._plan, self._pool
        policies = [*plan.tasks.values(), *map(self._policy_of, self._tasks)]
        limits = [
            policy.time_limit for policy in policies if (policy.queue or plan.default_queue) in pool.queues
        ]
        return max((limit.total_seconds() for limit in (pool.time_limit, *limits) if limit), default=0.0)
