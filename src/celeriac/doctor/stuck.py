"""Detection of tasks that have been running for far longer than usual, and of the schedules that they hold up."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from celeriac.app.brokers import supports_remote_control
from celeriac.app.pending import PendingTasks
from celeriac.control.progress import inspect_running_task
from celeriac.control.runs import History
from celeriac.control.schedules import ScheduleReport
from celeriac.control.worker_queries import find_task_on_workers
from celeriac.observe.vitals import LongRun, Vitals
from celeriac.pending import PendingTask
from celeriac.plan import Plan
from celeriac.records import RunFilter
from celeriac.records.database import has_current_schema
from celeriac.records.stats import PERIODS, StatsStore
from celeriac.records.tally import AttemptTotals

if TYPE_CHECKING:
    from celery import Celery

#: No task counts as stuck before this, because a short stall has many harmless causes.
MIN_STUCK_S = 30.0
#: When a task is worth mentioning although its usual run time is unknown.
_UNKNOWN_TASK_S = 900.0
_MIN_SUCCESSES = 3
MIN_HELD_UP = 3
#: Each of these can cost a round trip to a worker.
_MAX_LOOKUPS = 3
_FRAME = re.compile(r'File "([^"\n]+)", line (\d+), in (\S+)')
_LIBRARY = re.compile(r"/(site|dist)-packages/|/lib/python\d")


class UsualRunTime(NamedTuple):
    """How long a task usually runs, and the run time above which it is probably stuck."""

    median_s: float
    stuck_after_s: float


class StuckTask(NamedTuple):
    """A task that has been running for too long. `where` is its current line of code, or "" if that is unknown."""

    run: LongRun
    worker: str
    usual: UsualRunTime | None
    where: str = ""


class HeldUpSchedule(NamedTuple):
    """A schedule whose occurrences are not being sent, because its last run is unfinished.

    Attributes:
        run: That run, or None if it was not found among the pending tasks.
        is_usual: Whether its task is known to take this long.
    """

    schedule: ScheduleReport
    run: PendingTask | None
    is_usual: bool


def find_held_up_schedules(
    plan: Plan, load: Callable[[], Celery], schedules: Iterable[ScheduleReport]
) -> list[HeldUpSchedule]:
    """Return the schedules that one run has held up for several occurrences."""
    found = []
    for schedule in schedules:
        unfinished_s = time.time() - (schedule.sent_at or 0.0)
        if schedule.running and schedule.held_up >= MIN_HELD_UP and unfinished_s > MIN_STUCK_S:
            with PendingTasks(plan, load) as pending:
                run = pending.find(schedule.running).task
            usual = read_usual_run_time(plan, schedule.task)
            found.append(
                HeldUpSchedule(schedule, run, usual is not None and unfinished_s <= usual.stuck_after_s)
            )
    return found


def read_usual_run_time(plan: Plan, task: str) -> UsualRunTime | None:
    """Return a task's usual run time in the last week, or None if too few of its runs were recorded."""
    totals = AttemptTotals()
    if has_current_schema(plan.state, plan.folder):
        with closing(StatsStore(plan.state, plan.folder)) as stats:
            for row in stats.totals_by_task(PERIODS["week"], task=task):
                totals.merge(row.tally)
    return usual_run_time(totals)


def usual_run_time(totals: AttemptTotals) -> UsualRunTime | None:
    """Derive the usual run time from a task's attempts, or return None if too few have succeeded."""
    median_s, rare_s = totals.run.percentile(50), totals.run.percentile(99)
    if totals.succeeded < _MIN_SUCCESSES or median_s is None or rare_s is None:
        return None
    # Earlier hangs must not count as usual. Most of them failed at a time limit, and the rest are outliers.
    longest_s = min(totals.longest_success_s or totals.run.max_s, 5 * rare_s)
    median_s = min(median_s, longest_s)
    return UsualRunTime(median_s, max(MIN_STUCK_S, 2 * longest_s, 3 * median_s))


def find_stuck_tasks(
    plan: Plan, load: Callable[[], Celery], vitals: Mapping[str, Vitals], busy_workers: Collection[str]
) -> list[StuckTask]:
    """Return the stuck tasks, the longest first.

    Args:
        plan: The plan.
        load: Returns its app.
        vitals: The reports of the workers.
        busy_workers: The workers that are running tasks. The history is searched for those that made no report.
    """
    usual: dict[str, UsualRunTime | None] = {}

    def overdue(runs: Iterable[tuple[str, LongRun]]) -> Iterator[StuckTask]:
        for worker, run in runs:
            if run.running_s > MIN_STUCK_S:
                if run.task not in usual:
                    usual[run.task] = read_usual_run_time(plan, run.task)
                known = usual[run.task]
                if run.running_s > (known.stuck_after_s if known else _UNKNOWN_TASK_S):
                    yield StuckTask(run, worker, known)

    reported = overdue((worker, run) for worker, report in vitals.items() for run in report.running)
    stuck = sorted(reported, key=lambda task: -task.run.running_s)
    stuck[:_MAX_LOOKUPS] = [
        task._replace(where=_current_line(inspect_running_task(load(), task.run.task_id, task.worker).stack))
        for task in stuck[:_MAX_LOOKUPS]
    ]
    recorded = list(overdue(_recorded_runs(plan, set(busy_workers) - set(vitals))))[:_MAX_LOOKUPS]
    return [*stuck, *(task for task in recorded if _is_running(plan, load, task.run.task_id))]


def _recorded_runs(plan: Plan, workers: Collection[str]) -> Iterator[tuple[str, LongRun]]:
    """Yield what the history says these workers are running. The solo executor cannot reply during a task."""
    if not workers or not has_current_schema(plan.state, plan.folder):
        return
    now = time.time()
    with closing(History(plan)) as history:
        records = history.page(RunFilter(states=("running",), seen_before=now - MIN_STUCK_S), limit=200)
    for record in records:
        outcome, task = record.outcome, record.run.description.task
        if task and outcome.worker and outcome.worker in workers and outcome.started_at is not None:
            yield outcome.worker, LongRun(task, record.run.task_id, now - outcome.started_at)


def _is_running(plan: Plan, load: Callable[[], Celery], task_id: str) -> bool:
    """Confirm a recorded run, whose last event may have been lost."""
    with PendingTasks(plan, load) as pending:
        task = pending.find(task_id).task
    if task is not None:
        return task.state == "running"
    on_worker = find_task_on_workers(plan, load(), task_id) if supports_remote_control(load()) else None
    return on_worker is not None and on_worker.is_running


def _current_line(stack: str | None) -> str:
    """Name the innermost line of the application's code, and the library function that it is waiting in."""
    frames = [
        (not _LIBRARY.search(file), f"{file.rpartition('/')[2]}:{line} in {function}")
        for file, line, function in _FRAME.findall(stack or "")
    ]
    if not frames:
        return ""
    own = next((place for is_own, place in reversed(frames) if is_own), frames[-1][1])
    return own if own == frames[-1][1] else f"{own}, inside {frames[-1][1]}"
