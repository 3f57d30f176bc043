"""The rule that reports the detector's changes, each with the action that fits it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from celeriac.doctor.changes import ExplainedChange
from celeriac.doctor.detector import Change
from celeriac.doctor.finding import Finding, Remedy, Subject, format_short_name_list, round_to_ms, rule
from celeriac.doctor.snapshot import SystemSnapshot
from celeriac.redaction import shell_quote
from celeriac.units import format_count, format_elapsed_seconds, format_latency

#: Fewer calls that keep failing point to their own arguments, and not to the task.
_MIN_FAILING_CALLS = 3
_MUCH_SLOWER = 5.0
#: A slower loop is usually a task that polls or pages.
_RUNAWAY_PER_S = 2.0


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
    names the workers or the release in which the change is concentrated. This needs `[records]`. See
    [what the detector reports](../how-to/doctor.md#changes).
    """
    for explained in snapshot.changes.result():
        change = explained.change
        if change.signal != "surge" or change.before is not None or explained.is_loop:
            yield describe_change(explained, snapshot.now)


def describe_change(explained: ExplainedChange, now: float) -> Finding:
    """Return the finding for a change."""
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
    return _Account(
        f"is {factor:.0f} times slower",
        message + (f"; it spends the time {cause}" if cause else ""),
        fix,
        factor >= _MUCH_SLOWER,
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
    fix = (
        f"check {sender or 'the process that sends it'}; "
        "if the calls are expected, add slots, or give the task a limit or its own queue"
    )
    return _Account(
        "is being sent much more often", message + (f"; {sender} sends it" if sender else ""), fix
    )
