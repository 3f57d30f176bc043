"""Rules for running tasks: those that are stuck, that leak memory, or that had to start again."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from celeriac.control.explaining.repeats import Repeat, RepeatKind
from celeriac.control.fleet.worker_queries import pool_of_worker
from celeriac.doctor.explaining.code_locations import SUBTASK_FIX
from celeriac.doctor.finding import (
    CallQuery,
    Finding,
    Level,
    Remedy,
    Subject,
    format_short_name_list,
    format_size,
    round_to_ms,
    rule,
)
from celeriac.doctor.readings.snapshot import SystemSnapshot
from celeriac.doctor.readings.stuck_tasks import MIN_STUCK_S, StuckTask
from celeriac.observe.vitals import MIN_GROWTH_BYTES, Vitals
from celeriac.plan import Plan, pool_with_profile_defaults
from celeriac.plan.executors import ExecutorCapabilities, executor_named
from celeriac.records import RunRecord
from celeriac.records.tally import AttemptTotals
from celeriac.redaction import shell_quote
from celeriac.units import format_count, format_duration, format_elapsed_seconds, format_local_time

_MIN_GROWING_RUNS = 10
_MAX_STOPPED = 3


def _executor_of(plan: Plan, worker: str) -> ExecutorCapabilities:
    pool = plan.pools.get(pool_of_worker(worker))
    return executor_named(None if pool is None else pool_with_profile_defaults(pool).executor)


def _format_run_time(seconds: float) -> str:
    return "less than a second" if seconds < 1 else format_elapsed_seconds(seconds)


@rule(code="DOC-211", name="task-stuck", level="trouble", reads=("stuck",))
def check_stuck_tasks(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A task has been running for far longer than usual.

    The call holds its slot, and may never finish.

    It has run for at least 30 s, and for twice as long as its slowest successful run of the last week, not counting
    rare outliers. That needs `[records]` and three successful runs. Otherwise, the finding is advice after 15
    minutes. A resumable task is reported only after at least 15 minutes without a checkpoint. If a task has
    `stall_after`, the rule task-stalled applies instead. For a task that calls `update_state`, the time counts from
    its last report. A single call that is within its declared `time_limit` is advice. So is the first hour if fewer
    than 20 runs are known, and up to ten times the slowest run if the runs vary widely.
    """
    for calls in _group_by_task(stuck for stuck in snapshot.stuck.result() if stuck.stall_after is None):
        stuck, usual = calls[0], calls[0].usual
        normally = (
            f"and usually takes {_format_run_time(usual.median_s)}"
            if usual
            else "and its usual run time is unknown"
        )
        if stuck.position:
            normally = (
                f"and has reached no checkpoint for {format_elapsed_seconds(stuck.quiet_s)} {stuck.position}"
            )
        elif stuck.report is not None:
            normally += f"; it has reported no progress for {format_elapsed_seconds(stuck.quiet_s)}"
        is_within_limit = (
            stuck.time_limit is not None and stuck.run.running_s < stuck.time_limit.total_seconds()
        )
        is_tolerated = is_within_limit and len(calls) == 1 and stuck.report is None
        yield _stuck_task_finding(
            snapshot.plan,
            calls,
            f"has been running for {format_elapsed_seconds(stuck.run.running_s)} on {stuck.worker}, {normally}",
            "trouble" if usual and stuck.quiet_s > usual.certain_after_s and not is_tolerated else "advice",
            {"usual_s": round_to_ms(usual.median_s if usual else None)},
            _count_companions(stuck, snapshot.stuck.result()),
        )


@rule(code="DOC-214", name="task-stalled", level="trouble", reads=("stuck",))
def check_stalled_tasks(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A running task has reached no checkpoint for longer than its `stall_after`.

    The call holds its slot without making progress.

    The time counts from its last checkpoint, or from the start of its current run. Sleeping and waiting do not count.
    """
    for calls in _group_by_task(snapshot.stuck.result()):
        stuck = calls[0]
        if stuck.stall_after is not None:
            place = f"{stuck.position} on {stuck.worker}".lstrip()
            yield _stuck_task_finding(
                snapshot.plan,
                calls,
                f"has stalled {place}: it has reached no "
                f"checkpoint for {format_elapsed_seconds(stuck.quiet_s)}, and its stall_after is "
                f"{format_duration(stuck.stall_after)}",
                "trouble",
                {"stalled_s": round_to_ms(stuck.quiet_s)},
            )


def _group_by_task(calls: Iterable[StuckTask]) -> Iterable[list[StuckTask]]:
    by_task: defaultdict[str, list[StuckTask]] = defaultdict(list)
    for stuck in calls:
        by_task[stuck.run.task].append(stuck)
    return by_task.values()


def _count_companions(stuck: StuckTask, calls: Iterable[StuckTask]) -> int:
    """Count the calls of the other tasks that are stuck at the same line."""
    return sum(
        call.run.calls
        for group in _group_by_task(calls)
        if stuck.where.text and group[0].where == stuck.where and group[0].run.task != stuck.run.task
        for call in group
    )


def _stuck_task_finding(
    plan: Plan,
    calls: list[StuckTask],
    problem: str,
    level: Level,
    facts: Mapping[str, float | None],
    companions: int = 0,
) -> Finding:
    """Describe the first of a task's stuck calls."""
    run, worker, where = calls[0].run, calls[0].worker, calls[0].where
    can_interrupt = _executor_of(plan, worker).interrupts
    cancel = f"celeriac cancel {shell_quote(run.task_id)}"
    stop = (
        f"stop it, and its work stays undone: {cancel}"
        if can_interrupt
        else f"restart worker {worker}, whose executor cannot interrupt a task"
    )
    if can_interrupt and calls[0].position:
        stop = f"restart worker {worker}, so that the task continues from its last checkpoint, or {stop}"
    count = sum(call.run.calls for call in calls)
    if where.awaits_task:
        fix = f"{SUBTASK_FIX}; to free a slot now, {stop}"
    else:
        check = "check whether it is still making progress"
        if count + companions > 1:
            waiting = f"{count + companions} calls of several tasks" if companions else f"these {count} calls"
            check = f"check the service or lock that {waiting} are waiting for"
        fix = (
            f"{check}; if a call cannot continue, {stop}; then give the call that it is waiting in a timeout"
        )
        if can_interrupt and calls[0].time_limit is None:
            fix += ", and the task a time_limit"
    remedies: tuple[Remedy, ...] = ()
    if can_interrupt and level == "trouble":  # Otherwise the call may only be long.
        remedies = tuple(Remedy("terminate", call.run.task_id) for call in calls[:_MAX_STOPPED])
    return Finding(
        title=f"{run.task} is stuck" if level == "trouble" else f"{run.task} is running for unusually long",
        task=run.task,
        affected=count,
        unit="running call",
        calls=CallQuery(task=run.task, state="running"),
        busy_slots=count,
        age_s=run.running_s,
        workers=tuple(sorted({call.worker for call in calls})),
        level=level,
        message=f"task {run.task} {problem}" + (f"; it is at {where.text}" if where.text else ""),
        fix=fix,
        facts={
            "task": run.task,
            "running_s": round_to_ms(run.running_s),
            **facts,
            "calls running": count,
        },
        subject=Subject("task", run.task_id),
        remedies=remedies,
        commands=(cancel,) if remedies else (),
        quoted_step=calls[0].position,
    )


@rule(code="DOC-212", name="memory-growing", level="trouble", reads=("workers",))
def check_memory_growth(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A worker's memory keeps growing.

    The worker may run out of memory and be killed.

    One of its processes has grown by at least 100 MiB, in many steps and without levelling off. A cache that fills
    once and a task that needs much memory while it runs are not reported. With `[records]` and a process-based
    executor, the finding names the task that leaves the memory behind. It is advice if `max_memory_per_child` is set.
    """
    for worker, vitals in snapshot.workers.result().vitals.items():
        growth = vitals.leak or vitals.growth
        if growth is None or growth.grown_bytes < MIN_GROWTH_BYTES:
            continue
        culprit = _leaking_task(snapshot.plan, worker, snapshot.recent_totals.result())
        if culprit is None and vitals.leak is None:
            continue
        # A draining worker takes no new tasks and cannot stop its running ones, so a hung task would block it for ever.
        can_drain = all(run.running_s < MIN_STUCK_S for run in vitals.running)
        yield Finding(
            level="advice" if vitals.is_memory_limited else "trouble",
            message=f"its process {growth.pid} has grown from {format_size(growth.from_bytes)} to "
            f"{format_size(growth.to_bytes)} in {format_elapsed_seconds(growth.over_s)}"
            f"{_describe_cause(culprit, vitals)}",
            fix=f"find what {'the task keeps' if culprit else 'its tasks keep'} in global "
            f"variables or caches{_suggest_containment(snapshot.plan, worker, vitals)}",
            facts={
                "process": growth.pid,
                "from_bytes": growth.from_bytes,
                "held_bytes": growth.to_bytes,
                "over_s": round_to_ms(growth.over_s),
                "task": culprit[0] if culprit else None,
            },
            title=f"{culprit[0]} is leaking memory" if culprit else f"The memory of {worker} keeps growing",
            task=culprit[0] if culprit else None,
            subject=Subject("worker", worker),
            remedies=(Remedy("recycle-worker", worker),)
            if can_drain and not vitals.is_memory_limited
            else (),
        )


def _leaking_task(
    plan: Plan, worker: str, totals: Mapping[tuple[str, str], AttemptTotals]
) -> tuple[str, AttemptTotals] | None:
    """Return the task of a worker's queues that has left the most memory behind, if many of its runs did."""
    pool = plan.pools.get(pool_of_worker(worker))
    suspects = [
        (task, tally)
        for (task, queue), tally in totals.items()
        if (pool is None or queue in pool.queues)
        and tally.growing_runs >= max(_MIN_GROWING_RUNS, tally.measured / 2)
        and tally.retained_bytes >= MIN_GROWTH_BYTES / 2
        # A cache that is loaded once in each process accounts for most of the total in a few runs.
        and tally.retained_bytes >= _MIN_GROWING_RUNS / 2 * tally.most_retained_bytes
    ]
    return max(suspects, key=lambda suspect: suspect[1].retained_bytes, default=None)


def _describe_cause(culprit: tuple[str, AttemptTotals] | None, vitals: Vitals) -> str:
    if culprit is not None:
        task, tally = culprit
        return (
            f"; each run of {task} leaves about {format_size(tally.retained_bytes // tally.measured)} behind"
        )
    return f"; it mostly runs {format_short_name_list(vitals.busiest_tasks)}" if vitals.busiest_tasks else ""


def _suggest_containment(plan: Plan, worker: str, vitals: Vitals) -> str:
    if vitals.is_memory_limited:
        return "; until then, max_memory_per_child replaces the process"
    if _executor_of(plan, worker).has_processes:
        return "; until then, set max_memory_per_child for the pool, and restart the worker"
    return "; until then, restart the worker regularly"


@rule(code="DOC-213", name="task-repeated", level="advice", reads=("repeats",))
def check_unplanned_repeats(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A task started again in the last hour because an attempt was interrupted.

    Some or all of its work may have been done twice.

    Its process died, its worker lost the lease on the message, or a deploy did not wait for it. Retries and replays
    are not reported. This needs `[records]`.
    """
    groups: defaultdict[tuple[str, RepeatKind], list[tuple[RunRecord, Repeat]]] = defaultdict(list)
    for record, repeat in snapshot.repeats.result():
        groups[record.run.description.task or "a task", repeat.kind].append((record, repeat))
    for (task, kind), repeats in groups.items():
        record, repeat = max(repeats, key=lambda found: found[1].at)
        yield Finding(
            message=f"{format_count(len(repeats), 'call')} of {task} ran more than once in the last hour, "
            f"most recently because {repeat.cause}",
            title=f"{task} ran more than once",
            impact=f"Its work may have been done twice, because {repeat.cause}.",
            task=task,
            affected=len(repeats),
            calls=CallQuery(task=task, interrupted=True, since=int(snapshot.now) - 3600),
            fix=repeat.advice,
            facts={"task": task, "calls": len(repeats), "cause": kind, "last": format_local_time(repeat.at)},
            subject=Subject("task", record.run.task_id),
        )
