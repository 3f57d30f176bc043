"""The rule that reports the detector's changes, each with the action that fits it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from celeriac.control.broker import QueueReport
from celeriac.control.worker_queries import pool_of_worker
from celeriac.doctor.changes import ExplainedChange
from celeriac.doctor.detector import Change
from celeriac.doctor.finding import Finding, Remedy, Subject, format_short_name_list, round_to_ms, rule
from celeriac.doctor.snapshot import ReadingUnavailable, SystemSnapshot
from celeriac.plan import Plan, policy_for
from celeriac.redaction import shell_quote
from celeriac.units import format_count, format_elapsed_seconds, format_latency

#: Fewer calls that keep failing point to their own arguments, and not to the task.
_MIN_FAILING_CALLS = 3
_MUCH_SLOWER = 5.0
#: A slower loop is usually a task that polls or pages.
_RUNAWAY_PER_S = 2.0
#: A steady flow of calls is in trouble when it has stopped for this long, or waits this long without a `max_wait`.
_INTERRUPTED_S = 60.0


class _Account(NamedTuple):
    """A change in words. `title` continues the task's name."""

    title: str
    message: str
    fix: str
    is_trouble: bool = False
    suggests_pause: bool = False


@rule(code="DOC-601", name="task-changed", level="trouble", reads=("changes",), needs_plan=False)
def check_changes(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A task behaves differently from the last three hours.

    Its failures, crashes, expiries, run time, wait time or number of calls have changed for at least 30 s. The finding
    names the workers or the release in which the change is concentrated. Longer waits are traced to fewer workers, more
    calls or slower calls. This needs `[records]`. See [what the detector reports](../how-to/doctor.md#changes).
    """
    for explained in snapshot.changes.result():
        change = explained.change
        queues: Sequence[QueueReport] = ()
        with suppress(ReadingUnavailable):  # A change is worth reporting while the broker is down.
            queues = snapshot.queues.result()
        if explained.is_loop or not _is_expected(snapshot, change, queues):
            finding = describe_change(explained, snapshot.now)
            own = [queue for queue in queues if queue.name in change.queues]
            is_interrupted = change.was_steady and _is_interrupted(explained, own, snapshot.now)
            yield replace(finding, level="trouble") if is_interrupted else finding


def _is_expected(snapshot: SystemSnapshot, change: Change, queues: Sequence[QueueReport]) -> bool:
    """Return whether the plan or the state of the broker shows that a change is harmless."""
    if change.signal == "surge" and change.before is None:
        return True
    if change.silent_workers:
        with suppress(ReadingUnavailable):
            if set(change.silent_workers) <= set(snapshot.live_worker_names()):
                return True
    # Otherwise the calls are waiting for a limit or a pause, or the backlog is gone.
    lacks_slots = any(
        queue.name in (change.backlog_queues or change.queues)
        and queue.paused_at is None
        and (queue.ready > 10 if queue.oldest_age_s is None else queue.oldest_age_s > 10)
        for queue in queues
    )
    is_paced = change.signal in ("wait", "surge") and _has_rate(snapshot.plan, change.task)
    return (is_paced or bool(change.backlog_queues)) and not lacks_slots


def _has_rate(plan: Plan, task: str) -> bool:
    policy = policy_for(plan, task)
    return any(each and (each.rate or each.rates) for each in (policy, plan.limits.get(policy.limit or "")))


def _is_interrupted(explained: ExplainedChange, queues: Sequence[QueueReport], now: float) -> bool:
    """Return whether calls have unexpectedly stopped or fallen far behind."""
    change = explained.change
    if not queues or any(queue.paused_at is not None for queue in queues):
        return False
    if change.signal == "drop":
        is_paused = any(queue.blocked_by.get("pause") for queue in queues)
        return explained.is_isolated and not is_paused and now - change.since >= _INTERRUPTED_S
    return any(
        queue.ready
        and queue.max_wait_s is None
        and (change.after if queue.oldest_age_s is None else queue.oldest_age_s) >= _INTERRUPTED_S
        for queue in queues
    )


def _describe_lost_capacity(change: Change, now: float) -> Finding:
    queues, silent = format_short_name_list(change.queues), format_short_name_list(change.silent_workers)
    pool = pool_of_worker(change.silent_workers[0])
    return Finding(
        at=f"queue {queues}",
        title=f'Queue "{queues}" has lost {len(change.silent_workers)} of its {change.before:.0f} workers',
        level="trouble",
        message=f"{silent} stopped running tasks {format_elapsed_seconds(now - change.since)} ago, "
        f"and {format_count(round(change.after), 'worker')} cannot keep up",
        fix="replace the missing workers"
        + (f": celeriac worker {shell_quote(pool)}" if pool else "")
        + "; then look in their logs, the process manager and the autoscaler for why they stopped",
        facts={"before": change.before, "now": change.after, "missing": silent},
        subject=Subject("queue", change.queues[0]),
        queues=change.queues,
        affected=change.affected,
        since=change.since,
        signal=change.signal,
    )


def describe_change(explained: ExplainedChange, now: float) -> Finding:
    """Return the finding for a change."""
    if explained.change.signal == "capacity":
        return _describe_lost_capacity(explained.change, now)
    change, account = explained.change, _account_of(explained)
    title, fix, subject = account.title, account.fix, Subject("task-name", change.task)
    pause = f"celeriac pause {shell_quote(f'task:{change.task}')}"
    remedies: tuple[Remedy, ...] = ()
    if change.workers and not change.release:
        workers = format_short_name_list(change.workers)
        title, subject = f"{title} on {workers}", Subject("worker", change.workers[0])
        fix = (
            f"restart {workers}, because the other workers are healthy; "
            "if it recurs, check the connections, settings and load of that host"
        )
        remedies = (Remedy("recycle-worker", change.workers[0]),)
    elif account.suggests_pause:
        fix, remedies = (
            f"{fix}; until then, pause the task: {pause}",
            (Remedy("pause", f"task:{change.task}"),),
        )
    if change.release:
        title, fix = (
            f"{title} since release {change.release}",
            f"roll back release {change.release} unless this is intended, or {fix}",
        )
    error = explained.error or (change.recent.error if change.signal == "failures" else "")
    return Finding(
        at=f"task {change.task}",
        title=f"{change.task} {title}",
        level="trouble" if account.is_trouble else "advice",
        message=f"for {format_elapsed_seconds(now - change.since)}, {account.message}"
        + (f"; the latest error is {error}" if error else ""),
        fix=fix,
        facts={
            "before": round_to_ms(change.before),
            "now": round_to_ms(change.after),
            "queues": ", ".join(change.queues),
            **{
                name: value
                for name, value in (
                    ("workers", ", ".join(change.workers)),
                    ("release", change.release),
                    ("error", error and change.recent.error),
                    ("sender", explained.sender),
                )
                if value
            },
        },
        subject=subject,
        remedies=remedies,
        commands=(pause,) if pause in fix else (),
        task=change.task,
        queues=change.queues,
        affected=change.affected,
        busy_slots=None
        if change.signal in ("crashes", "wait")
        else round_to_ms(change.recent.run_s / max(now - change.since, 1)),
        since=change.since,
        signal=change.signal,
        quoted_error=explained.error,
    )


def _account_of(explained: ExplainedChange) -> _Account:
    change = explained.change
    if change.signal in ("surge", "drop"):
        return _account_of_volume(explained)
    return (
        _account_of_time(change)
        if change.signal in ("slower", "faster", "wait")
        else _account_of_share(change)
    )


def _compared(change: Change, value: str) -> str:
    if change.workers:
        return f" on {format_short_name_list(change.workers)}, compared with {value} on the other workers"
    return "" if change.before is None else f", compared with {value} before"


def _account_of_share(change: Change) -> _Account:
    task, recent = change.task, change.recent
    compared = _compared(change, f"{change.before or 0:.0%}")
    if change.signal == "expiries":
        message = f"{change.after:.0%} of the calls of {task} have expired{compared}"
        return _Account(
            "expires before it runs",
            message,
            "shorten the wait in its queue, or check the expires and the clock of its sender",
            True,
        )
    if change.signal == "crashes":
        message = f"{change.after:.0%} of the attempts of {task} have ended in a crash{compared}"
        return _Account(
            "keeps losing its process",
            message,
            "look in the logs of the workers and the kernel for memory kills and segmentation faults",
            True,
            True,
        )
    message = (
        f"{change.after:.0%} of the attempts of {task} have failed{compared} "
        f"(in all, {recent.retried} retried, {recent.failed} failed permanently, {recent.succeeded} succeeded)"
    )
    if change.affected < _MIN_FAILING_CALLS:
        return _Account(
            "has a few calls that keep failing",
            message,
            "look at the arguments of these calls, and cancel them if they cannot succeed",
        )
    is_mostly = change.after >= 0.5
    if recent.retried > recent.failed:
        fix = "check the service that it calls, and give the task a circuit breaker, since retries add to the load"
        return _Account("is failing and retrying", message, fix, change.after >= 0.25, is_mostly)
    return _Account(
        "is failing", message, "fix the cause of the error, then replay the dead letters", True, is_mostly
    )


def _account_of_time(change: Change) -> _Account:
    task, recent, factor = change.task, change.recent, change.after / (change.before or change.after)
    times = format_latency(change.after) + _compared(change, format_latency(change.before))
    if change.signal == "wait":
        fix = "see what fills its queue or its limit; if that work is expected, add slots or raise the limit"
        return _Account("waits longer to start", f"{task} has typically waited {times}", fix)
    message = f"{task} has typically taken {times}"
    if change.is_tail:
        message = f"a minority of slow calls has raised the mean run time of {task} to {times}"
    if change.signal == "faster":
        return _Account(
            f"ends {1 / factor:.0f} times sooner",
            message,
            "check that it still does its work, and does not hide an error",
        )
    if recent.cpu_wait_s > recent.run_s / 2:
        cause, fix = (
            "waiting for a CPU",
            "find what else is using the CPUs, or add hosts; more slots on the same host would make it slower",
        )
    elif recent.cpu_s > recent.run_s / 2:
        cause, fix = "computing", "check whether its inputs have grown or its code has changed"
    else:
        cause = "waiting, not computing" if recent.cpu_s else ""
        fix = (
            "check the database or service that it calls, which the stack of a running call shows; "
            "do not add slots, which would add to that load"
        )
    title = f"is {round(factor, 1 if factor < 3 else 0):g} times slower"
    if change.is_tail:
        title = "has some calls that take far longer"
        fix = f"find what the slow calls have in common, and give them a timeout; {fix}"
    return _Account(
        title,
        message + (f"; it spends the time {cause}" if cause else ""),
        fix,
        factor >= _MUCH_SLOWER and not change.is_tail,
    )


def _account_of_volume(explained: ExplainedChange) -> _Account:
    change, sender = explained.change, explained.sender
    rate = f"{format_count(round(60 * change.after), 'time')} a minute" + _compared(
        change, f"{60 * (change.before or 0):.0f}"
    )
    if change.signal == "drop":
        title = "has almost stopped running" if change.after else "has stopped running"
        return _Account(
            title,
            f"{change.task} has started {rate}",
            "unless it is paused or its work is done, check the process that sends it",
        )
    message = f"{change.task} has been sent {rate}"
    if explained.is_loop:
        route = "" if sender == change.task else f" through {sender}"
        return _Account(
            "keeps sending itself",
            f"{message}; each call comes from an earlier one{route}",
            "give the loop a condition that ends it, and cancel the waiting calls",
            change.after >= _RUNAWAY_PER_S,
            True,
        )
    is_flood = change.after >= 4 * (change.before or 0)
    fix = (
        f"check {sender or 'the process that sends it'}; "
        "if the calls are expected, add slots, or give the task a limit or its own queue"
    )
    return _Account(
        "is being sent much more often" if is_flood else "is being sent more often",
        message + (f"; {sender} sends it" if sender else ""),
        fix,
        suggests_pause=is_flood,
    )
