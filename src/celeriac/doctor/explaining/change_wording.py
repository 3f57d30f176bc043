"""Puts a change and its evidence into words, with the action that fits it."""

from collections import Counter
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from msgspec.structs import asdict, replace

from celeriac.control.explaining.repeats import advise_on_death
from celeriac.control.fleet.worker_queries import pool_of_worker
from celeriac.doctor.detection.changes import HARMFUL_RETRIES, ExplainedChange
from celeriac.doctor.detection.detector import Change
from celeriac.doctor.detection.recovery import Recovery
from celeriac.doctor.explaining.error_kinds import CONTENTION, CRASH, STORAGE, classify_error
from celeriac.doctor.explaining.unfinished_calls import Fate
from celeriac.doctor.finding import (
    CallQuery,
    ChangeDetails,
    Fact,
    Finding,
    Remedy,
    Subject,
    format_short_name_list,
    round_to_ms,
)
from celeriac.pending import PendingTask
from celeriac.redaction import shell_quote
from celeriac.units import format_count, format_elapsed_seconds, format_latency

#: Fewer calls that keep failing point to their own arguments, and not to the task.
_MIN_FAILING_CALLS = 3
_MUCH_SLOWER = 5.0
#: A slower loop is usually a task that polls or pages.
RUNAWAY_PER_S = 2.0
_TRAIT_FIXES = {
    "value": "see whose calls these are, and what has changed in their data or account",
    "shape": "check whether a sender has changed this argument, and whether the task accepts both forms",
    "size": "find the sender that passes more data, and split the work into smaller calls",
    "result": "check whether a setting or a hidden error makes it return early",
    "duplicates": "unless the repeats are intended, look for a second sender or scheduler, or one that retries",
}
_IMPACTS = {
    "failures": "Calls are failing, and become dead letters unless a retry succeeds.",
    "crashes": "Calls are interrupted, and run again or become dead letters.",
    "unfinished": "Calls are starting, but not finishing.",
    "expiries": "Calls are discarded without running.",
    "slower": "Calls finish later, and hold their slots for longer.",
    "faster": "Calls may be ending without doing their work.",
    "surge": "The extra calls use slots and services that other tasks need.",
    "drop": "Little or none of the task's work is being done.",
    **dict.fromkeys(("wait", "capacity", "throttled"), "Calls are starting later than usual."),
}
#: What the detector counts for each signal.
_UNITS = {
    "failures": "failing call",
    "crashes": "crashed attempt",
    "unfinished": "unfinished attempt",
    "expiries": "expired call",
    "surge": "extra call",
    "drop": "missing call",
    **dict.fromkeys(("slower", "faster"), "attempt"),
    **dict.fromkeys(("wait", "capacity"), "late call"),
}
_KEY_FIX = "a key and a concurrency limit keep them from taking every slot"
_HOST_FIX = "check the connections, settings and load of that host"


class _Account(NamedTuple):
    """A change in words. `title` continues the task's name."""

    title: str
    message: str
    fix: str
    is_trouble: bool = False
    suggests_pause: bool = False
    suggests_slots: bool = False


def _account_of_workers(change: Change, elapsed: str, idle: Sequence[str]) -> _Account:
    message = (
        f"{format_short_name_list(change.silent_workers)} stopped running tasks {elapsed} ago, "
        f"and {format_count(round(change.after), 'worker')} cannot keep up"
    )
    if names := format_short_name_list(idle):
        message += f"; {names} {'are' if idle[1:] else 'is'} connected and idle, but not consuming"
        fix = f"restart {names}; then look in the logs for a cancelled consumer or a lost connection"
    else:
        pool = pool_of_worker(change.silent_workers[0])
        fix = (
            "replace the missing workers"
            + (f": celeriac worker {shell_quote(pool)}" if pool else "")
            + "; then look in their logs, the process manager and the autoscaler for why they stopped"
        )
    return _Account(
        f"has lost {len(change.silent_workers)} of its {change.before:.0f} workers", message, fix, True
    )


def _with_blocker(account: _Account, explained: ExplainedChange) -> _Account:
    if explained.blocker is None:
        return account
    worker, run, _ = explained.blocker
    return account._replace(
        message=f"{account.message}; every slot is held, the longest by {run.task} on {worker}, "
        f"for {format_elapsed_seconds(run.running_s)}",
        fix=f"if {run.task} normally runs this long, give it its own pool or a concurrency limit; "
        f"otherwise see what it is waiting for: celeriac why {shell_quote(run.task_id)}",
        suggests_slots=False,
    )


def _account_of_rate_limit(explained: ExplainedChange) -> _Account:
    task, limit = explained.change.task, explained.rate_limit
    return _Account(
        f"is held back by a rate_limit of {limit}",
        f"{_account_of(explained).message}; its workers apply Celery's rate_limit of {limit}, "
        "and the calls that they hold back can block other tasks",
        f"if the limit is no longer needed, lift it with app.control.rate_limit({task!r}, 0), and remove it from the "
        "code if it is there; otherwise replace it with a rate in the task's policy; more slots would not help",
    )


def _with_evidence(account: _Account, explained: ExplainedChange) -> _Account:
    """Add the change of route or the trait, whose action replaces a guess from the signal alone."""
    change, trait = explained.change, explained.trait
    if former := format_short_name_list(explained.former_queues):
        return account._replace(
            title=f'has moved to queue "{format_short_name_list(change.queues)}"',
            message=f"{account.message} on this queue; it used to run on {former}",
            fix=f"if the new route is intended, give its queue the slots for it; otherwise route it back to {former}",
            suggests_pause=False,
            suggests_slots=True,
        )
    if trait is None:
        return account
    fix = _TRAIT_FIXES[trait.kind]
    if change.signal in ("failures", "crashes"):
        fix = f"{fix}; {account.fix}"
    return account._replace(
        title=f"{account.title} {trait.summary}",
        message=f"{account.message}; {trait.evidence}",
        fix=fix,
        is_trouble=account.is_trouble or trait.kind == "result",
        # A pause would also stop the healthy calls.
        suggests_pause=account.suggests_pause and trait.kind != "value",
        suggests_slots=False,
    )


def _with_failing_workers(account: _Account, explained: ExplainedChange) -> _Account:
    """List the workers on which the failures happened, if a comparison has not singled any out."""
    change, failing = explained.change, explained.failures_by_worker
    if change.workers or not failing:
        return account
    counts = format_short_name_list([f"{worker} ({count})" for worker, count in failing])
    message = f"{account.message}; the recent failures were on {counts}"
    if not explained.spared_workers:
        return account._replace(message=message)
    account = account._replace(
        message=f"{message}, and none on {format_short_name_list(explained.spared_workers)}"
    )
    if len(failing) > 1 or not account.suggests_pause:
        return account
    worker, _ = failing[0]
    fix = f"compare {worker} with the other workers, because one that fails quickly takes most of the calls"
    return account._replace(fix=f"{fix}; {account.fix}", suggests_pause=False)


def _fix_for_workers(explained: ExplainedChange, workers: str) -> str:
    change, kind = explained.change, classify_error(explained.error)
    if change.signal == "expiries":
        return f"check the clock and the prefetch of {workers}, because the other workers are healthy"
    if kind is STORAGE:
        fix = f"stop {workers}, because the other workers are healthy, and {STORAGE.fix} of that host"
    elif change.has_new_workers:
        fix = (
            f"stop {workers}, which joined when this began, and compare the settings and code with the others"
        )
    elif change.signal == "slower" and change.recent.cpu_wait_s > change.recent.run_s / 3:
        fix = f"find what else uses or limits the CPUs of {workers}, or move the work to another host"
    elif kind:
        fix = f"restart {workers}, because the other workers are healthy; "
        fix += f"if it recurs, stop it, and on that host {kind.fix}"
    else:
        fix = f"restart {workers}, because the other workers are healthy; if it recurs, {_HOST_FIX}"
    return fix + (
        "; then replay the dead letters" if change.signal == "failures" and change.recent.failed else ""
    )


def describe_change(
    explained: ExplainedChange, now: float, waiting: Sequence[PendingTask] = (), idle: Sequence[str] = ()
) -> Finding:
    """Return the finding for a change.

    Args:
        explained: The change and its evidence.
        now: The time in epoch seconds.
        waiting: For a drop, some calls that were sent but have not run.
        idle: For a loss of workers, those that are connected and have no task.
    """
    change = explained.change
    elapsed = format_elapsed_seconds(now - change.since)
    if waiting:
        places = Counter((each.state, each.queue, each.reason) for each in waiting)
        place, _ = places.most_common(1)[0]
        waiting = [each for each in waiting if (each.state, each.queue, each.reason) == place]
    if change.signal == "capacity":
        account = _account_of_workers(change, elapsed, idle)
    elif explained.rate_limit:
        account = _account_of_rate_limit(explained)
    else:
        account = _with_failing_workers(_account_of(explained), explained)
        account = _with_evidence(account, explained)
        if waiting and not explained.fate:
            account = _with_waiting_calls(account, explained, waiting)
    signal = "throttled" if explained.rate_limit else change.signal
    details = _details_of(explained, now, waiting)
    remedies = tuple(Remedy("recycle-worker", worker) for worker in idle[:1])
    if account.suggests_slots:
        remedies += tuple(Remedy("add-slots", queue) for queue in change.queues)
    finding = Finding(
        level="trouble" if account.is_trouble else "advice",
        message=account.message,
        impact=_IMPACTS[signal],
        fix=account.fix,
        facts=_facts_of(change, details),
        remedies=remedies,
        queues=(waiting[0].queue,) if waiting else change.queues,
        workers=change.silent_workers or change.workers,
        affected=change.affected,
        unit="call" if explained.fate else _UNITS[change.signal],
        calls=_query_of(explained, waiting),
        since=change.since,
        signal=signal,
        change=replace(details, phrase=account.title),
    )
    if signal == "capacity":
        queues = format_short_name_list(change.queues)
        subject = Subject("queue", change.queues[0])
        return replace(
            finding, at=f"queue {queues}", title=f'Queue "{queues}" {account.title}', subject=subject
        )
    return _about_task(finding, explained, account, details.error, now)


def _about_task(
    finding: Finding, explained: ExplainedChange, account: _Account, usual_error: str | None, now: float
) -> Finding:
    """Complete the finding for a change in one task's calls."""
    change = explained.change
    message = f"for {format_elapsed_seconds(now - change.since)}, {account.message}"
    error = explained.error or usual_error
    if error:
        message += f"; the most common error is {error}"
    busy_slots = None
    if finding.signal not in ("crashes", "wait", "unfinished", "throttled"):
        busy_slots = round_to_ms(change.recent.run_s / max(now - change.since, 1))
    finding = replace(
        finding,
        at=f"task {change.task}",
        title=f"{change.task} {account.title}",
        message=message,
        subject=Subject("task-name", change.task),
        task=change.task,
        busy_slots=busy_slots,
        quoted_error=explained.error,
        quoted_key=explained.trait.value if explained.trait else "",
    )
    if account.suggests_pause:
        finding = _with_pause(finding)
    return _with_place(finding, explained)


def describe_recovery(change: Change, recovery: Recovery, now: float) -> Finding:
    """Return the finding for a task that has stopped failing. It has no signal, so no incident is joined to it."""
    return Finding(
        level="advice",
        at=f"task {change.task}",
        title=f"{change.task} has recovered",
        impact="Its calls are succeeding again.",
        message=f"its last failure was {format_elapsed_seconds(max(now - recovery.last_failure_at, 0))} ago, "
        f"and {format_count(recovery.successes, 'call', 'has', 'have')} succeeded since",
        fix="replay its dead letters, if it has any",
        facts={"successes": recovery.successes},
        subject=Subject("task-name", change.task),
        task=change.task,
        queues=change.queues,
        calls=CallQuery(
            task=change.task,
            errors=change.signal == "failures",
            interrupted=change.signal == "crashes",
            since=int(change.since),
        ),
    )


def _query_of(explained: ExplainedChange, waiting: Sequence[PendingTask]) -> CallQuery:
    change = explained.change
    if change.signal == "capacity":
        return CallQuery(queue=change.queues[0], state="ready")
    if waiting:
        return CallQuery(task=change.task, state=waiting[0].state)
    return CallQuery(
        task=change.task,
        state="expired" if change.signal == "expiries" else "",
        worker=change.workers[0] if len(change.workers) == 1 else "",
        samekey=explained.same_key_as,
        errors=change.signal == "failures",
        interrupted=change.signal == "crashes",
        # The last calls before a drop show who sent them.
        since=0 if change.signal == "drop" else int(change.since),
    )


def _details_of(explained: ExplainedChange, now: float, waiting: Sequence[PendingTask]) -> ChangeDetails:
    change = explained.change
    return ChangeDetails(
        now=round_to_ms(change.after),
        release=change.release,
        error=change.recent.error if explained.error or change.signal == "failures" else "",
        crash_cause=explained.crash_cause,
        cpus=round(change.recent.cpu_s / max(now - change.since, 1), 1) if change.signal == "slower" else 0,
        former_queues=", ".join(explained.former_queues),
        sender=explained.sender,
        schedule=explained.schedule,
        example=explained.example,
        waiting=waiting[0].state if waiting else "",
    )


def _facts_of(change: Change, details: ChangeDetails) -> dict[str, Fact]:
    workers = {"workers": ", ".join(change.workers), "missing": format_short_name_list(change.silent_workers)}
    known = {name.replace("_", " "): value for name, value in (workers | asdict(details)).items() if value}
    return {
        "before": round_to_ms(change.before),
        "now": details.now,
        "queues": ", ".join(change.queues),
    } | known


def _with_pause(finding: Finding) -> Finding:
    target = f"task:{finding.task}"
    command = f"celeriac pause {shell_quote(target)}"
    return replace(
        finding,
        fix=f"{finding.fix}; until then, pause the task: {command}",
        remedies=(*finding.remedies, Remedy("pause", target)),
        commands=(command,),
    )


def _with_place(finding: Finding, explained: ExplainedChange) -> Finding:
    """Direct the title and the action to the release or the workers in which a change is concentrated."""
    change = explained.change
    if change.release:
        return replace(
            finding,
            title=f"{finding.title} since release {change.release}",
            fix=f"see what release {change.release} changed, and roll it back if that is the cause; "
            f"otherwise {finding.fix}",
        )
    if not change.workers:
        return finding
    workers = format_short_name_list(change.workers)
    return replace(
        finding,
        title=f"{finding.title} on {workers}",
        subject=Subject("worker", change.workers[0]),
        fix=_fix_for_workers(explained, "these workers" if change.workers[1:] else "this worker"),
        remedies=() if change.has_new_workers else (Remedy("recycle-worker", change.workers[0]),),
        commands=(),
    )


def _account_of_fate(explained: ExplainedChange, fate: Fate) -> _Account:
    change = explained.change
    message = (
        _account_of_volume(explained).message
        if change.signal == "drop"
        else f"{change.after:.0%} of the starts of {change.task} have had no outcome"
    )
    return _Account(
        fate.title,
        f"{message}; at least {change.affected} of its calls {fate.event}",
        fate.fix,
        fate.is_trouble,
    )


def _account_of(explained: ExplainedChange) -> _Account:
    change = explained.change
    if explained.fate:
        return _account_of_fate(explained, explained.fate)
    if change.signal in ("surge", "drop"):
        return _account_of_volume(explained)
    if change.signal == "wait":
        return _with_blocker(_account_of_time(change), explained)
    if change.signal == "expiries":
        return _account_of_expiries(explained)
    return (
        _account_of_time(change) if change.signal in ("slower", "faster") else _account_of_failures(explained)
    )


def _with_waiting_calls(drop: _Account, explained: ExplainedChange, calls: Sequence[PendingTask]) -> _Account:
    """Explain a drop by the place where its calls are waiting."""
    call, message = calls[0], f"{drop.message}; at least {len(calls)} of its calls are"
    if call.state == "scheduled":
        delays_s = [each.due_at - each.sent_at for each in calls if each.due_at and each.sent_at]
        return _Account(
            "is being scheduled for later instead of running",
            f"{message} scheduled"
            + (
                f", typically for {format_elapsed_seconds(median(delays_s))} after they were sent"
                if delays_s
                else ""
            ),
            "check the countdown or eta that its sender sets, including the unit, the time zone and the clock; "
            "the calls that are already scheduled keep their time",
        )
    if call.reason == "pause":
        return _Account(
            "is paused", f"{message} held by a pause", "resume it if the pause is no longer needed"
        )
    if call.state == "blocked":
        return _Account(
            "is blocked",
            f"{message} blocked ({call.reason})",
            f"see what they are waiting for: celeriac why {shell_quote(call.id)}",
        )
    message = f"{message} waiting for a worker in queue {call.queue}"
    if call.queue not in explained.change.queues:
        return _Account(
            f'has moved to queue "{call.queue}"', message, "correct its route, or consume that queue"
        )
    fix = "see what its workers are running instead, such as tasks of a higher priority or of another queue"
    if explained.is_total:
        message += ", and no other task is starting"
        fix = "see what its workers are running; if they are idle, read their logs, and then restart them"
    return _with_blocker(_Account("is not getting a slot", message, fix), explained)


def _compared(change: Change, value: str) -> str:
    if change.workers:
        return f" on {format_short_name_list(change.workers)}, compared with {value} on the other workers"
    if change.before is None:
        return ""
    return f", compared with {value} in the {format_elapsed_seconds(change.history_s)} before"


def _account_of_expiries(explained: ExplainedChange) -> _Account:
    change, (usual_s, lifetime_s) = explained.change, explained.lifetimes_s
    message = f"{change.after:.0%} of the calls of {change.task} have expired"
    message += _compared(change, f"{change.before or 0:.0%}")
    fix = "shorten the wait in its queue, or check the expires and the clock of its sender"
    if lifetime_s is not None and (usual_s is None or lifetime_s < usual_s / 2):
        side = "before" if lifetime_s < 0 else "after"
        message += f"; they now expire {format_latency(abs(lifetime_s))} {side} they are sent"
        fix = "check the expires that its sender sets, including the unit and the time zone; then resend the calls"
    return _Account("expires before it runs", message, fix, True)


def _account_of_failures(explained: ExplainedChange) -> _Account:
    change = explained.change
    task, recent, is_mostly = change.task, change.recent, change.after >= 0.5
    compared = _compared(change, f"{change.before or 0:.0%}")
    if change.signal == "crashes":
        message = f"{change.after:.0%} of the attempts of {task} have ended in a crash{compared}"
        if explained.crash_cause:
            message += f"; the most common cause is: {explained.crash_cause}"
        return _Account(
            "keeps losing its process",
            message,
            f"{advise_on_death(explained.crash_cause) or CRASH.fix}, and at the input of the calls that crash",
            True,
            is_mostly,
        )
    message = (
        f"{change.after:.0%} of the attempts of {task} have failed{compared} "
        f"(of {recent.attempts} attempts, {recent.retried} were retried and {recent.failed} failed permanently)"
    )
    if change.affected < _MIN_FAILING_CALLS:
        return _Account(
            "has a few calls that keep failing",
            message,
            "look at the arguments of these calls, and cancel them if they cannot succeed",
        )
    kind = classify_error(explained.error or recent.error)
    # A task that cannot get a lock or a connection is usually the victim of another.
    is_mostly = is_mostly and kind is not CONTENTION
    if not change.is_permanent:
        fix = kind.fix if kind else "check the service or the data that it needs"
        if (
            explained.trait and explained.trait.kind == "value"
        ):  # A breaker would also stop the healthy calls.
            fix += f"; {_KEY_FIX}"
        elif kind is None or (kind.follows_load and kind is not CONTENTION):
            fix += "; give the task a circuit breaker, since retries add to the load"
        return _Account("is failing and retrying", message, fix, change.after >= HARMFUL_RETRIES, is_mostly)
    return _Account(
        "is failing",
        message,
        f"{kind.fix if kind else 'fix the cause of the error'}, then replay the dead letters",
        True,
        is_mostly,
    )


def _account_of_time(change: Change) -> _Account:
    task, recent, factor = change.task, change.recent, change.after / (change.before or change.after)
    times = format_latency(change.after) + _compared(change, format_latency(change.before))
    if change.signal == "wait":
        fix = "see what fills its queue or its limit; if that work is expected, add slots or raise the limit"
        return _Account(
            "waits longer to start", f"{task} has typically waited {times}", fix, suggests_slots=True
        )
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
            "check the database, service or lock that its running calls are waiting for; "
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
    change = explained.change
    caller = "the task itself" if explained.sender == change.task else explained.sender
    sender = caller or (explained.schedule and f'schedule "{explained.schedule}"')
    rate = f"{format_count(round(60 * change.after), 'time')} a minute" + _compared(
        change, f"{60 * (change.before or 0):.0f}"
    )
    if change.signal == "drop":
        title = "has almost stopped running" if change.after else "has stopped running"
        if explained.is_total and not sender:
            return _Account(
                title,
                f"{change.task} has started {rate}; no other task is running either",
                "unless the work is done, check that the senders are running, can reach this broker, "
                "and have not been pointed at another",
            )
        return _Account(
            title,
            f"{change.task} has started {rate}" + (f"; it used to be sent by {sender}" if sender else ""),
            f"unless it is paused or its work is done, check {sender or 'the process that sends it'}",
        )
    # Calls that are still in the queue have not been recorded yet.
    message = f"{change.task} has been sent at least {rate}"
    if explained.is_loop:
        route = "" if explained.sender == change.task else f" through {sender}"
        return _Account(
            "keeps sending itself",
            f"{message}; each call comes from an earlier one{route}",
            "unless it is polling or paging, give the loop a condition that ends it",
            change.after >= RUNAWAY_PER_S,
            True,
        )
    # The extra calls of a scheduled task may come from anywhere.
    sender, is_flood = caller or "", change.after >= 4 * (change.before or 0)
    fix = (
        f"check {sender or 'the process that sends it'}; if the calls are expected, give the task a limit or its "
        "own queue, or add slots if the services that it uses can take more"
    )
    return _Account(
        "is being sent much more often" if is_flood else "is being sent more often",
        message + (f"; it is sent by {sender}" if sender else ""),
        fix,
        suggests_slots=True,
    )
