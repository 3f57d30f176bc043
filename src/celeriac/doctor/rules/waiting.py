"""Rules for tasks that are not moving: dead letters, and blocked and staged tasks."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from celeriac.app.pending_stores.fallback import inactive_broker_store_name
from celeriac.control.listing.dead_parts import ChordWithDeadParts
from celeriac.control.policies.breakers import BreakerReport
from celeriac.control.policies.pausing import pause_id
from celeriac.doctor.finding import (
    CallQuery,
    Fact,
    Finding,
    Remedy,
    Subject,
    format_short_name_list,
    format_url_without_secrets,
    format_waiting_count,
    round_to_ms,
    rule,
)
from celeriac.doctor.readings.backlogs import longest_block_s
from celeriac.doctor.readings.floods import Flood
from celeriac.doctor.readings.snapshot import ReadingUnavailable, SystemSnapshot
from celeriac.flow.key_names import StoreKeyNames
from celeriac.flow.ordered.ordering import HeldKeyGroup
from celeriac.pending import BlockedReason
from celeriac.plan import policy_for
from celeriac.records import LetterCount
from celeriac.redaction import error_line, redacted, shell_quote
from celeriac.units import (
    format_count,
    format_elapsed_seconds,
    format_local_time,
    format_uncertain_count,
    truncate,
)

#: A waiting task retries within this time after the cool-down, so a breaker that is open longer has no such task.
_RETRY_WITHIN_S = 15.0
_PUBLISH_WITHIN_S = 10.0
#: In a queue without `max_wait`, a shorter wait for a limit is not worth reporting.
_LONG_BLOCKED_S = 60.0
#: In a queue without `max_wait`, a pause without an end may have been forgotten after this long.
_FORGOTTEN_S = 900.0
_MAX_LISTED_LETTERS = 5
_MAX_LISTED_CALLS = 3
_MAX_ERROR_CHARS = 200
_STAGED = CallQuery(state="staged")
#: For each reason why an ordered key stands still: what it waits for, the noun that counts those, and the location.
_AWAITED = {
    "letter": ("an earlier call's dead letter", "dead letter", "ordered keys"),
    "late": ("an earlier call that is overdue", "overdue call", "ordered keys with overdue calls"),
    "scheduled": ("an earlier call that is delayed", "delayed call", "ordered keys with delayed calls"),
    "breaker": ("a circuit breaker", "blocked call", "ordered keys behind circuit breakers"),
    "rate": ("a rate limit", "blocked call", "ordered keys behind rate limits"),
}
_BACKLOG_FIX = (
    "find the limit with `celeriac limits`, then raise it or send fewer tasks; more workers would not help"
)
_ORDERED_BACKLOG_FIX = (
    "see what each key is waiting for with `celeriac limits`; an ordered key runs one call at a time, "
    "so make its calls shorter or send fewer"
)
_LIMITS: tuple[BlockedReason, ...] = ("concurrency", "rate")


@rule(code="DOC-501", name="letters-waiting", level="advice", reads=("letters",))
def check_unresolved_dead_letters(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Dead letters are waiting to be replayed or discarded.

    Their work is not done until they are replayed.

    A queue has more of them than `[alerts].letters`. Dead letters of unknown tasks are reported by task-unknown.
    """
    by_queue: dict[str, list[LetterCount]] = {}
    for count in snapshot.letters.result():
        if count.reason != "unknown-task":
            by_queue.setdefault(count.queue, []).append(count)
    for queue, counts in by_queue.items():
        total = sum(count.letters for count in counts)
        if total <= snapshot.plan.alerts.letters:
            continue
        largest = max(counts, key=lambda count: count.letters)
        share = "all" if largest.letters == total else "most"
        command = f"celeriac dead list --queue {shell_quote(queue)}"
        yield Finding(
            at=f"queue {queue}",
            title=f'Queue "{queue}" has dead letters',
            task=largest.task if all(count.task == largest.task for count in counts) else None,
            queues=(queue,),
            affected=total,
            unit="dead letter",
            calls=CallQuery(queue=queue, state="dead"),
            subject=Subject("dead-letters"),
            message=f"{format_waiting_count(total, 'dead letter')} for a decision, "
            f"{share} of {largest.task or 'no task'} ({largest.reason})",
            fix=f"look at their errors: {command}; then replay or discard them",
            commands=(command,),
            facts={"letters": total, "last": format_local_time(max(count.last_died_at for count in counts))},
        )


@rule(code="DOC-512", name="tasks-failed", level="advice", reads=("failures",), needs_plan=False)
def check_failures_without_dead_letter(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Calls failed in the last hour, and left no dead letter.

    Their work is not done, and they cannot be replayed.

    Stock Celery workers keep no dead letters. This needs `[records]`.
    """
    for task, count in snapshot.failures.result().most_common():
        yield Finding(
            at=f"task {task}",
            title=f"{task} failed without a dead letter",
            task=task,
            affected=count,
            unit="failed call",
            calls=CallQuery(task=task, state="failed", since=int(snapshot.now) - 3600),
            subject=Subject("dead-letters", task),
            message=f"{format_count(count, 'call')} failed permanently in the last hour",
            fix="fix the cause of the error; before you send a call again, check whether it did part of its work, "
            "or has been sent again already",
        )


@rule(code="DOC-502", name="letters-unrecorded", level="trouble", reads=("queues",))
def check_unrecorded_dead_letters(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Dead letters are waiting in their queue, and no recorder is running.

    They are safe there, but the metrics do not count them until they are recorded.

    `celeriac dead` records them too.
    """
    for queue in snapshot.queues.result():
        if queue.name == snapshot.plan.letters.queue and queue.ready and queue.consumers == 0:
            yield Finding(
                at=f"queue {queue.name}",
                message=f"{format_waiting_count(queue.ready, 'dead letter')} to be recorded, "
                "and no recorder is running",
                fix="celeriac recorder",
                facts={
                    "ready": queue.ready,
                    "readers": queue.consumers,
                    "oldest_age_s": round_to_ms(queue.oldest_age_s),
                },
            )


@rule(code="DOC-505", name="chord-parts-lost", level="trouble", reads=("lost_chords", "forgotten_chords"))
def check_chords_with_lost_tasks(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A chord is waiting for header tasks that were lost.

    Its body cannot run.

    The tasks have been in no queue and with no worker for longer than `[letters].lost_after`. A recorder ends such
    chords, unless the result backend has forgotten the chord itself, as after a restore.
    """
    for group_id in snapshot.forgotten_chords.result():
        yield Finding(
            at=f"chord {group_id}",
            title="A chord can no longer finish",
            subject=Subject("workflow", group_id),
            message="some of its tasks have finished, but the result backend does not know how many it has; "
            "the backend was restored or has lost data, or the sender stopped partway",
            fix="check whether its body has run, which Celeriac cannot tell; if not, send the chord again, "
            "which repeats its finished tasks; then mute this incident",
        )
    for chord in snapshot.lost_chords.result():
        yield Finding(
            at=f"chord {chord.group_id}",
            title=f"The chord of {chord.task} has lost tasks",
            task=chord.task,
            affected=len(chord.lost),
            subject=Subject("workflow", chord.group_id),
            message=f"{chord.sentence}; its body, {chord.task}, is waiting for them",
            fix="run a recorder, which turns the body into a dead letter: celeriac recorder",
            facts={"body": chord.task_id, "lost": len(chord.lost), "sent": format_local_time(chord.sent_at)},
        )


@rule(code="DOC-503", name="breaker-open", level="trouble", reads=("breakers",))
def check_open_breakers(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A circuit breaker is open.

    The tasks that it guards wait until the cool-down ends and a trial run succeeds.

    The breakers of single keys, and those that are made in code, are counted together and are only advice.
    """
    parts: dict[str, list[BreakerReport]] = {}
    for breaker in snapshot.breakers.result():
        open_s = snapshot.now - breaker.since if breaker.since else 0.0
        is_in_use = breaker.state == "open" and open_s <= breaker.cool_down_s + _RETRY_WITHIN_S
        if not is_in_use or breaker.open_keys is not None or breaker.project is not None:
            continue
        if not breaker.is_in_plan:
            parts.setdefault("", []).append(breaker)
        elif breaker.key is not None:
            parts.setdefault(breaker.name, []).append(breaker)
        else:
            reset = breaker.reset_command
            yield Finding(
                title=f'Circuit breaker "{breaker.name}" is open',
                task=next(iter(breaker.tasks), None),
                calls=_calls_behind_breaker(breaker.tasks),
                subject=Subject("breaker", breaker.name),
                remedies=(Remedy("reset-breaker", breaker.name),),
                commands=(reset,),
                message=f"it has been open for {format_elapsed_seconds(open_s)} after repeated failures; "
                f"calls of {format_short_name_list(breaker.tasks)} cannot run",
                fix="fix the service that it guards; it is retried after "
                f"{format_elapsed_seconds(breaker.cool_down_s)}, or as soon as you close the breaker: {reset}",
                facts={
                    "open_s": round_to_ms(open_s),
                    "failures to open": breaker.of,
                    "cool_down_s": breaker.cool_down_s,
                },
            )
    for name, breakers in parts.items():
        yield _describe_open_parts(name, breakers)


def _calls_behind_breaker(tasks: Sequence[str]) -> CallQuery:
    return CallQuery(task=tasks[0] if len(tasks) == 1 else "", blocked="breaker")


def _describe_open_parts(name: str, breakers: Sequence[BreakerReport]) -> Finding:
    """Describe the open keys of a breaker, or without a name, the breakers in code. Both can name customers."""
    tasks = sorted({task for breaker in breakers for task in breaker.tasks})
    if name:
        title = f'Circuit breaker "{name}" is open for some keys'
        message = f"it has opened for {format_count(len(breakers), 'key')} after repeated failures"
    else:
        title = "A circuit breaker in code is open"
        message = f"{format_count(len(breakers), 'breaker', 'has', 'have')} opened after repeated failures"
    if tasks:
        message += f"; some calls of {format_short_name_list(tasks)} cannot run"
    return Finding(
        title=title,
        level="advice",
        task=next(iter(tasks), None),
        calls=_calls_behind_breaker(tasks),
        subject=Subject("breaker", name or "in code"),
        affected=len(breakers),
        unit="key" if name else "breaker",
        commands=("celeriac breakers",),
        message=message,
        fix="see which are open: celeriac breakers; each closes by itself once a trial call succeeds",
        facts={"open": len(breakers)},
    )


@rule(code="DOC-504", name="spool-waiting", level="trouble", reads=("spool",))
def check_spool_backlog(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Tasks are waiting in this host's spool.

    They cannot run until they are sent.

    They were stored while the broker was unavailable, and are either more than 10 s old or quarantined.
    """
    spool = snapshot.spool.result()
    if spool is None:
        return
    facts: dict[str, Fact] = {
        "tasks": spool.tasks,
        "aside": spool.aside,
        "oldest_age_s": round_to_ms(spool.oldest_age_s),
        "size_bytes": spool.size_bytes,
        "max_size_bytes": spool.max_size_bytes,
    }
    if spool.tasks and (spool.oldest_age_s or 0.0) > _PUBLISH_WITHIN_S:
        yield Finding(
            at=spool.path,
            affected=spool.tasks,
            calls=_STAGED,
            message=f"{format_waiting_count(spool.tasks)} for the broker, "
            f"the oldest for {format_elapsed_seconds(spool.oldest_age_s)}",
            fix="once the broker is back, start any process of the plan on this host, or run: celeriac spool --send",
            facts=facts,
        )
    if spool.aside:
        error = spool.troubles[0] if spool.troubles else "see celeriac spool"
        yield Finding(
            at=spool.path,
            message=f"{format_count(spool.aside, 'task')} cannot be sent: {error}",
            affected=spool.aside,
            calls=_STAGED,
            quoted_error=spool.troubles[0] if spool.troubles else "",
            fix="fix the cause, then run: celeriac spool --send --aside",
            facts=facts,
        )


@rule(code="DOC-506", name="outbox-waiting", level="trouble", reads=("outbox",))
def check_outbox_backlog(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Tasks are waiting in the outbox.

    They cannot run until they are sent.

    They were committed more than 10 s ago or are quarantined, or the outbox cannot be read.
    """
    try:
        outbox = snapshot.outbox.result()
    except ReadingUnavailable as error:
        is_in_broker = snapshot.plan.sending.outbox is None and not snapshot.plan.has_site_outbox
        if is_in_broker and snapshot.broker.result() is not None:
            return  # The outbox is in the broker's database, which DOC-101 reports.
        yield Finding(
            at="[sending.outbox]",
            message=f"no task can be sent from the outbox: {error.why}",
            fix="start its database, correct the URL, or create the table with a migration",
        )
        return
    if outbox is None:
        return
    age_s = outbox.oldest_age_s
    facts: dict[str, Fact] = {
        "tasks": outbox.tasks,
        "aside": outbox.aside,
        "oldest_age_s": round_to_ms(age_s),
    }
    if outbox.tasks and (age_s or 0.0) > _PUBLISH_WITHIN_S:
        yield Finding(
            at=outbox.database,
            affected=outbox.tasks,
            calls=_STAGED,
            message=f"{format_waiting_count(outbox.tasks)} in the outbox, "
            f"the oldest for {format_elapsed_seconds(age_s)}",
            fix="check that a worker is running and that the broker responds, or run: celeriac outbox --send",
            facts=facts,
        )
    if outbox.aside:
        yield Finding(
            at=outbox.database,
            message=f"{format_count(outbox.aside, 'task')} of the outbox cannot be sent: "
            f"{outbox.troubles[0] if outbox.troubles else 'see celeriac outbox'}",
            affected=outbox.aside,
            calls=_STAGED,
            quoted_error=outbox.troubles[0] if outbox.troubles else "",
            fix="fix the cause, then run: celeriac outbox --send --aside",
            facts=facts,
        )


@rule(code="DOC-507", name="tasks-blocked", level="trouble", reads=("blocked",))
def check_limit_backlog(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A concurrency or rate limit has a backlog, which more workers would not reduce.

    Its tasks are starting late.

    It is reported when the oldest blocked task is older than its queue's `max_wait`, or else than one minute. It is
    trouble after `[alerts].oldest_age`, and for a concurrency limit also after `max_wait`. A rate delays tasks by
    design. This rule also reports the tasks that are waiting for a deploy, and the calls of an `ordered` key that
    are waiting for a dead letter, a long retry, an overdue call, a circuit breaker or a rate.
    """
    blocked = snapshot.blocked.result()
    oldest_s = snapshot.plan.alerts.oldest_age.total_seconds()
    for name in blocked.queues:
        declared = snapshot.plan.queues.get(name)
        max_wait_s = None
        if declared and declared.max_wait:
            max_wait_s = declared.max_wait.total_seconds()
        tolerated_s = min(max_wait_s or _LONG_BLOCKED_S, oldest_s)
        if count := blocked.known_task_count(name, reason="deploy"):
            yield _describe_wait_for_deploy(name, count, _most_blocked_task(snapshot, name, "deploy"))

        held = []
        if blocked.known_task_count(name, reason="concurrency"):
            held = [group for group in snapshot.held_keys.result().groups if group.queue == name]
        for group in sorted(held, key=lambda group: group.cause != "letter"):
            yield _describe_held_keys(snapshot, group, oldest_s)

        for reason in _LIMITS:
            count = blocked.known_task_count(name, reason=reason)
            age_s = blocked.oldest_age_s(name, reason=reason) or 0.0
            if held and reason == "concurrency":
                count -= sum(group.waiting for group in held)
                age_s = _oldest_wait_of_other_keys_s(snapshot, name, held)
            if count <= 0 or age_s <= tolerated_s:
                continue
            blocked_s = longest_block_s(name, reason, snapshot.blocked_tasks.result(), snapshot.now)
            age_s = min(age_s, blocked_s)
            if age_s > tolerated_s:
                is_trouble = age_s > oldest_s or (max_wait_s and reason == "concurrency")
                objective = f", and max_wait is {format_elapsed_seconds(max_wait_s)}" if max_wait_s else ""
                task = _most_blocked_task(snapshot, name, reason)
                yield Finding(
                    title=f"{task or f'Queue {name}'} has a backlog behind a {reason} limit",
                    task=task,
                    affected=count,
                    unit="blocked call",
                    calls=CallQuery(queue=name, state="blocked", blocked=reason),
                    age_s=age_s,
                    subject=Subject("queue", name),
                    level="trouble" if is_trouble else "advice",
                    message=f"{format_waiting_count(count)} for a {reason} limit, "
                    f"the oldest for {format_elapsed_seconds(age_s)}{objective}"
                    + (f"; most are calls of {task}" if task else ""),
                    fix=_ORDERED_BACKLOG_FIX if _is_behind_key(snapshot, task, reason) else _BACKLOG_FIX,
                    facts={"blocked": count, "oldest_age_s": round_to_ms(age_s), "max_wait_s": max_wait_s},
                )


def _is_behind_key(snapshot: SystemSnapshot, task: str | None, reason: str) -> bool:
    return reason == "concurrency" and bool(policy_for(snapshot.plan, task or "").ordered)


def _describe_held_keys(snapshot: SystemSnapshot, group: HeldKeyGroup, oldest_s: float) -> Finding:
    is_partial = snapshot.held_keys.result().is_partial
    task = group.sample[0].first.name
    wait = group.sample[0].wait
    title, noun, place = _AWAITED[group.cause]
    is_trouble = wait.letter is not None or group.late_s > oldest_s
    waiting = format_waiting_count(group.waiting)
    if is_partial:
        waiting = f"at least {waiting}"
    elif group.is_estimated:
        waiting = f"about {waiting}"
    awaited = format_uncertain_count(len(group.limits), noun, is_partial=is_partial)
    ids = [key.wait.letter or key.wait.task_id for key in group.sample[:_MAX_LISTED_CALLS]]
    if len(ids) < len(group.limits):
        ids.append(f"{len(group.limits) - len(ids):,} more")
    message = f"{waiting} behind {awaited}: {format_short_name_list(ids)}"
    error = ""
    with suppress(ReadingUnavailable):  # A stopped key is worth reporting without its error.
        error = truncate(error_line(snapshot.awaited_errors.result().get(wait.task_id, "")), _MAX_ERROR_CHARS)
    if error:
        message += f"; {'the first' if ids[1:] else 'it'} failed with {error}"
    or_skipped = "" if wait.is_throttled else " or is skipped"
    return Finding(
        at=f"queue {group.queue} ({place})",
        title=f"{task} is waiting for {title}",
        level="trouble" if is_trouble else "advice",
        task=task,
        affected=group.waiting,
        unit="blocked call",
        calls=CallQuery(queue=group.queue, state="blocked", blocked=f"order-{group.cause}"),
        subject=Subject("dead-letters") if wait.letter else Subject("queue", group.queue),
        impact=f"Later calls with the same key do not start until that call has ended{or_skipped}.",
        message=message,
        quoted_error=error,
        limit_key=group.sample[0].first.key or "",
        other_keys=len(group.limits) - 1,
        queues=(group.queue,),
        fix=wait.advise(),
        commands=wait.commands(),
        remedies=() if wait.is_throttled else (Remedy("skip", wait.task_id),),
        facts={"blocked": group.waiting, "keys": len(group.limits)},
    )


def _oldest_wait_of_other_keys_s(snapshot: SystemSnapshot, queue: str, held: list[HeldKeyGroup]) -> float:
    names = StoreKeyNames(snapshot.plan.name)
    lines = snapshot.held_keys.result().lines
    limits = {limit for group in held for limit in group.limits}

    def is_held(key: str) -> bool:
        return any(names.permit_queue_name("task", line + key) in limits for line in lines)

    others = [
        task.sent_at or snapshot.now
        for task in snapshot.blocked_tasks.result()
        if (task.queue, task.reason) == (queue, "concurrency") and not is_held(task.key or "")
    ]
    return snapshot.now - min(others, default=snapshot.now)


def _describe_wait_for_deploy(queue: str, count: int, task: str | None) -> Finding:
    return Finding(
        title=f"{task or f'Queue {queue}'} is waiting for a deploy",
        task=task,
        affected=count,
        unit="blocked call",
        calls=CallQuery(queue=queue, state="blocked", blocked="deploy"),
        subject=Subject("queue", queue),
        level="advice",
        message=f"{format_waiting_count(count)} for a deploy, because a worker does not know {task or 'the task'}",
        fix="finish updating the workers of this queue; if none learns the task, the calls become dead letters",
        facts={"blocked": count},
    )


def _most_blocked_task(snapshot: SystemSnapshot, queue: str, reason: BlockedReason) -> str | None:
    try:
        sample = snapshot.blocked_tasks.result()
    except ReadingUnavailable:  # The backlog is worth reporting without a name.
        return None
    names = Counter(task.task for task in sample if (task.queue, task.reason) == (queue, reason))
    return max(names, key=names.__getitem__, default=None)


@rule(code="DOC-508", name="fallback-waiting", level="trouble", reads=("staged",))
def check_fallback_broker_backlog(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Tasks are waiting in one of the plan's brokers that is not in use.

    They cannot run until they are moved.

    Workers move tasks to a more preferred broker within seconds, unless that would split a chord. A broker that
    cannot be checked is reported as advice.
    """
    plan = snapshot.plan
    if not plan.brokers:
        return
    staged = snapshot.staged.result()
    counts, gaps = staged.counts_by_store(state="staged"), {gap.store: gap for gap in staged.gaps}
    for url in plan.brokers:
        if count := counts.get(inactive_broker_store_name(url)):
            yield Finding(
                at=format_url_without_secrets(url),
                message=f"{format_waiting_count(count)} in this broker, which is not in use",
                fix="check that no worker on another host still uses it, which was not checked; then run: "
                f"celeriac move --from {shell_quote(redacted(url))} --to {shell_quote(redacted(plan.broker))}",
                facts={"tasks": count},
                calls=_STAGED,
            )
        elif (gap := gaps.get(inactive_broker_store_name(url))) is not None:
            yield Finding(
                at=format_url_without_secrets(url),
                level="advice",
                message=f"this broker is not in use and could not be checked for tasks: {gap.message}",
                fix="if it may hold tasks, start it and run doctor again",
            )


@rule(code="DOC-509", name="chord-part-dead", level="trouble", reads=("dead_parts",))
def check_chords_with_dead_parts(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A chord's body cannot run, because a header task is a dead letter.

    The body runs if the dead letter is replayed and succeeds.

    Chords with the same body are reported together.
    """
    by_body: dict[str, list[ChordWithDeadParts]] = {}
    for chord in snapshot.dead_parts.result():
        by_body.setdefault(chord.task, []).append(chord)
    for body, chords in by_body.items():
        chord, letter = chords[0], chords[0].letters[0]
        error = ": ".join(filter(None, ((letter.exception or "").rpartition(".")[2], letter.message)))
        error = redacted(error).partition("\n")[0][:_MAX_ERROR_CHARS] or letter.reason
        others = f"; {len(chords)} chords are affected" if chords[1:] else ""
        ids = " ".join(shell_quote(part.id[:8]) for part in chord.letters[:_MAX_LISTED_LETTERS])
        replay = f"celeriac dead replay {ids}"
        yield Finding(
            at=f"chord {chord.group_id}",
            message=f"its body, {body}, is waiting for {format_count(len(chord.letters), 'dead part')}: "
            f"{letter.task} failed with {error}{others}",
            fix=f"remove the cause of the failure, then replay the dead part: {replay}",
            facts={
                "chords": len(chords),
                "dead parts": len(chord.letters),
                "last": format_local_time(letter.died_at),
            },
            title=f"{body} is waiting for a dead part of its chord",
            task=letter.task,
            affected=len(chords),
            unit="chord",
            calls=CallQuery(state="dead", chord=body),
            quoted_error=error if letter.message else "",
            subject=Subject("task", letter.task_id or letter.id),
            remedies=tuple(Remedy("replay", part.id) for each in chords for part in each.letters),
            commands=(replay,),
        )


@rule(code="DOC-510", name="queue-flooded", level="trouble", reads=("floods",))
def check_flooded_queues(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """One tenant or one task fills a queue, and the others wait behind it.

    The other tasks are starting late.

    At least 70% of the first 10,000 waiting tasks share a key, an argument, a tag or a name. It is trouble if the
    queue is late. In a queue without `max_wait`, it is advice after one minute. RabbitMQ and SQS are not checked. If
    the tasks share only their name and task-changed finds the cause of the backlog, its fix replaces this one's.
    """
    for flood in snapshot.floods.result():
        queue = flood.queue
        common, fix, pause = _describe_flood(flood)
        command = f"celeriac pause {shell_quote(f'{flood.kind}:{flood.name}')}"
        yield Finding(
            level="trouble" if queue.is_late else "advice",
            message=f"{min(flood.tasks, flood.total)} of {flood.total} waiting tasks {common}, "
            f"and the oldest task has waited {format_elapsed_seconds(queue.oldest_age_s)}",
            fix=f"pause them to let the others pass: {command}; then {fix}" if pause else fix,
            title=f'{flood.task if flood.kind == "task" else "One tenant"} fills queue "{queue.name}"',
            task=flood.task,
            is_tenant=flood.kind != "task",
            affected=queue.ready,
            unit="ready call",
            calls=flood.calls,
            quoted_key=flood.name if flood.kind == "key" else "",
            limit_key=flood.name if flood.kind == "key" else "",
            facts={flood.kind: flood.name, "tasks": flood.tasks, "ready": queue.ready},
            subject=Subject("queue", queue.name),
            remedies=(Remedy("pause", pause),) if pause else (),
            commands=(command,) if pause else (),
        )


def _describe_flood(flood: Flood) -> tuple[str, str, str | None]:
    """Return what the tasks have in common, the lasting fix, and the target that pauses only them."""
    entry, name = f'[tasks."{flood.task}"]', flood.name
    if flood.kind == "key":
        return (
            f'have the key "{name}"',
            f"set or lower the concurrency in {entry}, which applies to each key",
            f"key:{name}",
        )
    if flood.kind == "task":
        return (
            f"are calls of {name}",
            "give the task a concurrency limit or its own queue",
            name,
        )
    details = f"see who it is: celeriac queues {shell_quote(flood.queue.name)}"
    if flood.kind == "parameter":
        return (
            f"are calls of {flood.task} with the same {name}",
            f'write key = "{name}" and a concurrency limit in {entry}, so that each {name} gets only its share '
            f"of the workers; {details}",
            None,
        )
    return f'have the tag "{name}"', f"write a key and a concurrency limit in {entry}; {details}", None


class _PausedCalls(NamedTuple):
    calls: int
    oldest_age_s: float | None
    queue: str
    task: str | None = None


@rule(code="DOC-511", name="tasks-paused", level="advice", reads=("pauses",))
def check_paused_backlog(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A pause has been holding tasks for more than a minute.

    The paused tasks do not start until the pause ends.

    It is trouble if the pause has no end, and has held them for longer than their queue's `max_wait`, or else than 15
    minutes.
    """
    for target, pause in snapshot.pauses.result().items():
        if (held := _find_paused_calls(snapshot, target)) is None:
            continue
        paused_s = snapshot.now - pause.since
        held_s = min(paused_s, held.oldest_age_s or paused_s)
        if held_s < _LONG_BLOCKED_S:
            continue
        declared = snapshot.plan.queues.get(held.queue)
        limit_s = declared.max_wait.total_seconds() if declared and declared.max_wait else _FORGOTTEN_S
        kind, _, name = target.partition(":")
        end = f"until {format_local_time(pause.until)}" if pause.until else "with no end"
        command = f"celeriac resume {shell_quote(target)}"
        calls = CallQuery(state="blocked", blocked=pause_id(target, pause.since))
        if kind == "queue":
            calls = CallQuery(queue=name, state="ready")
        yield Finding(
            title="A key is paused" if kind == "key" else f'{kind.capitalize()} "{name}" is paused',
            level="trouble" if pause.until is None and held_s > limit_s else "advice",
            message=f'{kind} "{name}" was paused {format_elapsed_seconds(paused_s)} ago, {end}, '
            f"and at least {format_waiting_count(held.calls)}",
            fix=f"resume it if the pause is no longer needed: {command}",
            task=held.task,
            affected=held.calls,
            unit="waiting call",
            calls=calls,
            since=pause.since,
            quoted_key=name if kind == "key" else "",
            limit_key=name if kind == "key" else "",
            subject=Subject("queue", held.queue),
            remedies=(Remedy("resume", calls.blocked if kind == "key" else target),),
            commands=(command,),
        )


def _find_paused_calls(snapshot: SystemSnapshot, target: str) -> _PausedCalls | None:
    if target.startswith("queue:"):
        queues = (it for it in snapshot.queues.result() if it.ready and target == f"queue:{it.name}")
        return next((_PausedCalls(it.ready, it.oldest_age_s, it.name) for it in queues), None)
    calls = [it for it in snapshot.blocked_tasks.result() if (it.reason, it.blocked_by) == ("pause", target)]
    if not calls:
        return None
    oldest = min(calls, key=lambda it: it.waiting_since or snapshot.now)
    return _PausedCalls(
        len(calls), oldest.waiting_since and snapshot.now - oldest.waiting_since, oldest.queue, oldest.task
    )
