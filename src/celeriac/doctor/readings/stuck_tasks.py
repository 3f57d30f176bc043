"""Detection of tasks that have been running for far longer than usual, and of the schedules that they hold up."""

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from datetime import timedelta
from functools import cache, partial
from math import inf
from typing import NamedTuple

from celery.states import ALL_STATES
lazy from celery import Celery

from celeriac.app.pending_stores import PendingTasks
from celeriac.app.setup.broker_selection import supports_remote_control
from celeriac.control.actions.steps import describe_position, read_checkpoints, seconds_without_checkpoint
from celeriac.control.explaining.progress import inspect_running_task
from celeriac.control.fleet.worker_queries import find_task_on_workers
from celeriac.control.history import History
from celeriac.control.scheduling.schedules import ScheduleReport
from celeriac.doctor.explaining.code_locations import Location, locate
from celeriac.errors import CoordinationError
from celeriac.observe.vitals import LongRun, Vitals
from celeriac.pending import PendingTask
from celeriac.plan import Plan
from celeriac.records import RunFilter
from celeriac.records.database import has_current_schema
from celeriac.records.stats import PERIODS, StatsStore
from celeriac.records.tally import AttemptTotals
from celeriac.runtime import System, effective_task_policy
from celeriac.system.progress_marks import ProgressReport

#: No task counts as stuck before this, because a short stall has many harmless causes.
MIN_STUCK_S = 30.0
#: When a task is worth mentioning although its usual run time is unknown.
_UNKNOWN_TASK_S = 900.0
_MIN_SUCCESSES = 3
#: Fewer runs say little about the next one, which is then certainly stuck only after `_RARE_TASK_S`.
_TELLING_SUCCESSES, _RARE_TASK_S = 20, 3600.0
_MAX_MARGIN = 10.0
MIN_HELD_UP = 3
#: Each of these can cost a round trip to a worker.
_MAX_LOOKUPS = 3


class UsualRunTime(NamedTuple):
    """How long a task usually runs, and the run time above which it is probably stuck, and almost certainly."""

    median_s: float
    stuck_after_s: float
    certain_after_s: float = 0.0


class StuckTask(NamedTuple):
    """A task that has been running for too long, or for too long without a checkpoint.

    Attributes:
        where: Its current line of code.
        stall_after: The limit in its policy, which replaces `usual`.
        position: The step of a resumable task, in words.
        checkpoint_age_s: The time since a resumable task's last checkpoint.
        report: Its last call of `update_state`, if its worker knows of one.
    """

    run: LongRun
    worker: str
    usual: UsualRunTime | None
    where: Location = Location()
    stall_after: timedelta | None = None
    position: str = ""
    checkpoint_age_s: float | None = None
    report: ProgressReport | None = None
    time_limit: timedelta | None = None

    @property
    def quiet_s(self) -> float:
        """How long it has been running without a sign of progress."""
        return min(
            self.run.running_s,
            inf if self.checkpoint_age_s is None else self.checkpoint_age_s,
            self.report.age_s if self.report else inf,
        )

    @property
    def is_overdue(self) -> bool:
        """Whether that time is long enough to be reported."""
        if self.stall_after is not None:
            return self.quiet_s > self.stall_after.total_seconds()
        limit_s = self.usual.stuck_after_s if self.usual else _UNKNOWN_TASK_S
        if self.report is not None:
            limit_s = max(limit_s, 3 * self.report.longest_gap_s)
        # The usual time of a resumable task is that of its last run, which may be shorter than one of its steps.
        return self.quiet_s > (max(limit_s, _UNKNOWN_TASK_S) if self.position else limit_s)


class HeldUpSchedule(NamedTuple):
    """A schedule whose occurrences are not being sent, because its last run is unfinished.

    Attributes:
        run: That run, or None if it was not found among the pending tasks.
        is_usual: Whether its task is known to take this long, or is resumable and making progress.
    """

    schedule: ScheduleReport
    run: PendingTask | None
    is_usual: bool


def find_held_up_schedules(system: System, schedules: Iterable[ScheduleReport]) -> list[HeldUpSchedule]:
    """Return the schedules that one run has held up for several occurrences."""
    found = []
    for schedule in schedules:
        unfinished_s = time.time() - (schedule.sent_at or 0.0)
        if schedule.running and schedule.held_up >= MIN_HELD_UP and unfinished_s > MIN_STUCK_S:
            with PendingTasks(system) as pending:
                run = pending.find(schedule.running).task
            usual = read_usual_run_time(system.plan, schedule.task)
            is_usual = usual is not None and unfinished_s <= usual.stuck_after_s
            found.append(HeldUpSchedule(schedule, run, is_usual or _is_progressing(system, schedule.running)))
    return found


def _is_progressing(system: System, task_id: str) -> bool:
    with suppress(CoordinationError):
        if (progress := read_checkpoints(system.plan, [task_id]).get(task_id)) is not None:
            limit = effective_task_policy(system.plan, system.app, progress.task).stall_after
            limit_s = _UNKNOWN_TASK_S if limit is None else limit.total_seconds()
            return seconds_without_checkpoint(progress, time.time()) <= limit_s
    return False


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
    stuck_after_s = max(MIN_STUCK_S, 2 * longest_s, 3 * median_s)
    # The more the runs have varied, the further the next one may exceed them.
    spread = longest_s / median_s if median_s else 1.0
    certain_after_s = max(stuck_after_s, longest_s * min(spread, _MAX_MARGIN))
    if totals.succeeded < _TELLING_SUCCESSES:
        certain_after_s = max(certain_after_s, _RARE_TASK_S)
    return UsualRunTime(median_s, stuck_after_s, certain_after_s)


def find_stuck_tasks(
    system: System, vitals: Mapping[str, Vitals], busy_workers: Collection[str]
) -> list[StuckTask]:
    """Return the stuck tasks, the longest first.

    Args:
        system: The plan and its app.
        vitals: The reports of the workers.
        busy_workers: The workers that are running tasks. The history is searched for those that made no report.
    """
    plan = system.plan
    usual_run_time_of = cache(partial(read_usual_run_time, plan))

    def overdue(runs: Iterable[tuple[str, LongRun]]) -> list[StuckTask]:
        suspects = []
        for worker, run in runs:
            policy = effective_task_policy(plan, system.app, run.task)
            task = StuckTask(run, worker, None, stall_after=policy.stall_after, time_limit=policy.time_limit)
            if policy.stall_after is not None:
                suspects.append(task)
            elif run.running_s > MIN_STUCK_S:
                report = vitals[worker].reports.get(run.task_id) if worker in vitals else None
                task = task._replace(usual=usual_run_time_of(run.task), report=report)
                # Without the time of its last report, the task is treated like one whose run time is unknown.
                is_undated = report is None and task.is_overdue and _has_reported(system.app, run.task_id)
                suspects.append(task._replace(usual=None) if is_undated else task)
        clocks = {worker: report.at for worker, report in vitals.items()}
        return _drop_progressing_tasks(plan, [task for task in suspects if task.is_overdue], clocks)

    reported = overdue(
        (worker, call)
        for worker, report in vitals.items()
        for run in report.running
        for call in _calls_of(run)
    )
    stuck = sorted(reported, key=lambda task: -task.quiet_s)
    stuck[:_MAX_LOOKUPS] = [
        task._replace(where=locate(inspect_running_task(system.app, task.run.task_id, task.worker).stack))
        for task in stuck[:_MAX_LOOKUPS]
    ]
    recorded = overdue(_recorded_runs(plan, set(busy_workers) - set(vitals)))[:_MAX_LOOKUPS]
    return [*stuck, *(task for task in recorded if _is_running(system, task.run.task_id))]


def _has_reported(app: Celery, task_id: str) -> bool:
    try:
        return app.backend.get_task_meta(task_id)["status"] not in ALL_STATES
    except Exception:  # The backend may be disabled, and another rule reports an outage.
        return False


def _calls_of(run: LongRun) -> Iterator[LongRun]:
    """Yield each call in a report. The oldest call may be making progress while a younger one has stalled."""
    yield LongRun(run.task, run.task_id, run.running_s, run.calls - len(run.younger))
    for task_id, running_s in run.younger:
        yield LongRun(run.task, task_id, running_s)


def _drop_progressing_tasks(
    plan: Plan, tasks: list[StuckTask], clocks: Mapping[str, float]
) -> list[StuckTask]:
    """Judge resumable tasks by the time since their last checkpoint, on the clock of their worker."""
    try:
        found = read_checkpoints(plan, [task.run.task_id for task in tasks])
    except CoordinationError:
        # Another rule reports the outage, during which no task can store a checkpoint.
        return [task for task in tasks if task.stall_after is None]
    judged = []
    for task in tasks:
        if (progress := found.get(task.run.task_id)) is None:
            judged.append(task)
        else:
            quiet_s = seconds_without_checkpoint(progress, clocks.get(task.worker) or time.time())
            judged.append(task._replace(position=describe_position(progress), checkpoint_age_s=quiet_s))
    return [task for task in judged if task.is_overdue]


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


def _is_running(system: System, task_id: str) -> bool:
    """Confirm a recorded run, whose last event may have been lost."""
    with PendingTasks(system) as pending:
        task = pending.find(task_id).task
    if task is not None:
        return task.state == "running"
    on_worker = (
        find_task_on_workers(system.plan, system.app, task_id)
        if supports_remote_control(system.app)
        else None
    )
    return on_worker is not None and on_worker.is_running
