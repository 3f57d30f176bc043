"""Rules for the schedules and for the beat processes that send them."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from celeriac.control.fleet.processes import ProcessState
from celeriac.control.scheduling.schedules import ScheduleReport
from celeriac.doctor.finding import (
    PATIENCE_S,
    CallQuery,
    Finding,
    Remedy,
    RuleDisabled,
    Subject,
    format_short_name_list,
    round_to_ms,
    rule,
)
from celeriac.doctor.readings.host import BeatProcess
from celeriac.doctor.readings.snapshot import ReadingUnavailable, SystemSnapshot
from celeriac.redaction import shell_quote
from celeriac.schedule.selection import is_celeriac_scheduler, other_scheduler
from celeriac.schedule.slots import DeclaredSchedule
from celeriac.system.alive import lease_holder_may_be_alive
from celeriac.units import format_elapsed_seconds, format_local_time


@rule(
    code="DOC-301",
    name="beat-none",
    level="trouble",
    reads=("declared", "schedules", "coordination", "holders", "up", "beats"),
)
def check_beat_is_running(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The plan has schedules and running processes, but no beat is leading.

    No scheduled task is sent.

    Only Celeriac's scheduler takes part in the election. If the app's `beat_scheduler` is Celery's or
    django-celery-beat's, as after `celeriac adopt`, a `celery beat` on another host may be sending the schedules.
    The rule is then not checked, unless `celeriac up` runs a beat here or Celeriac's scheduler has sent one of the
    schedules. Other scheduler classes are never checked. Celery's built-in `celery.backend_cleanup` does not count as
    a schedule. Until an occurrence is due, the notifier waits five minutes.
    """
    known = snapshot.schedules.result()
    paused = {schedule.name for schedule in known if schedule.state == "paused"}
    declared = [
        schedule
        for schedule in _declared_and_stored(snapshot)
        if not schedule.fault and schedule.task != "celery.backend_cleanup"
    ]
    names = sorted(schedule.name for schedule in declared if schedule.name not in paused)
    leader = snapshot.coordination.result()
    dead_leader_pid = None
    if leader is not None:
        if lease_holder_may_be_alive(leader.holder):
            return
        dead_leader_pid = leader.holder.split(":")[1]
    if not names or not snapshot.is_any_process_running() or _has_beat_just_started(snapshot):
        return
    if _independent_beats(snapshot):
        return
    if leader is None:
        _require_celeriac_scheduler(snapshot, known)
    overdue = [schedule.name for schedule in known if schedule.due_slot is not None]
    message = "no beat is leading"
    if dead_leader_pid:
        message = f"the leading beat, process {dead_leader_pid}, has died, and none has taken over"
    yield Finding(
        at=f"plan {snapshot.plan.name}",
        message=f"{message}: {format_short_name_list(names)} {'is' if len(names) == 1 else 'are'} not being sent",
        patience_s=0.0 if overdue else PATIENCE_S,
        fix="stop any `celery beat` of this app first, on every host, or each schedule would run twice; "
        "then start a beat: celeriac beat",
        facts={
            "schedules": len(names),
            "overdue": len(overdue),
            "leader": leader.holder if leader else None,
        },
    )


def _require_celeriac_scheduler(snapshot: SystemSnapshot, schedules: Sequence[ScheduleReport]) -> None:
    """Raise `RuleDisabled` if the schedules may belong to a scheduler that takes no part in the election."""
    app = snapshot.app.result()
    if other := other_scheduler(app):
        raise RuleDisabled(f"the app's scheduler is {other}, and Celeriac cannot see whether it is running")
    if is_celeriac_scheduler(app.conf.beat_scheduler):
        return
    if _supervised_beats(snapshot) or any(schedule.sent for schedule in schedules):
        return
    raise RuleDisabled("the schedules are left to `celery beat`, which Celeriac can see only on this host")


def find_overdue_schedules(snapshot: SystemSnapshot) -> list[ScheduleReport]:
    """Return the schedules with an occurrence that Celeriac's beat should have sent within `[beat].deadline`."""
    latest = snapshot.now - snapshot.plan.beat.deadline.total_seconds()
    overdue = [
        schedule
        for schedule in snapshot.schedules.result()
        if (schedule.due_slot or latest) < latest and schedule.task != "celery.backend_cleanup"
    ]
    return overdue if overdue and other_scheduler(snapshot.app.result()) is None else []


def _declared_and_stored(snapshot: SystemSnapshot) -> Iterator[DeclaredSchedule | ScheduleReport]:
    yield from snapshot.declared.result()
    with suppress(ReadingUnavailable):  # Another rule reports the coordination store.
        yield from (report for report in snapshot.schedules.result() if report.source == "stored")


def _supervised_beats(snapshot: SystemSnapshot) -> list[ProcessState]:
    up = snapshot.up.result()
    return [process for process in up.processes if process.kind == "beat"] if up else []


def _has_beat_just_started(snapshot: SystemSnapshot) -> bool:
    started_after = snapshot.now - snapshot.plan.beat.lease.total_seconds()
    return any(
        process.state == "starting" or (process.since or 0.0) > started_after
        for process in _supervised_beats(snapshot)
    )


def _independent_beats(snapshot: SystemSnapshot) -> list[BeatProcess]:
    """Return this host's beats that send without being elected, each with its scheduler."""
    found = []
    for beat in snapshot.beats.result():
        scheduler = beat.scheduler
        if scheduler is None:
            app = snapshot.app.result()
            if other_scheduler(app):  # It may have a lock of its own, as RedBeat does.
                continue
            scheduler = app.conf.beat_scheduler
        if not is_celeriac_scheduler(scheduler):
            found.append(replace(beat, scheduler=str(scheduler)))
    return found


@rule(code="DOC-302", name="beat-twice", level="trouble", reads=("beats", "coordination"))
def check_duplicate_beats(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """Two beats are sending independently, so scheduled tasks are duplicated.

    Each occurrence can run twice.

    Celeriac's beats elect a leader. A `celery beat` or `celery worker -B` does not take part in that election if `-S`
    or the app's `beat_scheduler` gives it another scheduler. Only this host's beats are checked.
    """
    independent_beats = _independent_beats(snapshot)
    leader = snapshot.coordination.result()
    if leader is not None and not lease_holder_may_be_alive(leader.holder):
        leader = None
    if not independent_beats or (leader is None and len(independent_beats) == 1):
        return
    others = f"the leading beat ({leader.holder.rpartition(':')[0]})" if leader else "the other beats"
    for beat in independent_beats:
        yield Finding(
            at=f"process {beat.pid}",
            message=f"this beat uses {beat.scheduler} and ignores {others}, so scheduled tasks are duplicated",
            fix=f"if process {beat.pid} sends the same schedules as {others}, stop it, or restart it without `-B` "
            "if it is a worker; keep one beat running",
            facts={
                "command": beat.command,
                "scheduler": beat.scheduler,
                "beats": len(independent_beats) + (leader is not None),
            },
        )


@rule(code="DOC-303", name="schedule-late", level="trouble", reads=("schedules", "coordination"))
def check_overdue_schedules(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A schedule is overdue, although a beat is leading.

    Its task is not being sent.

    An occurrence has been due for longer than `[beat].deadline`. The beat's log gives the reason.
    """
    leader = snapshot.coordination.result()
    deadline_s = snapshot.plan.beat.deadline.total_seconds()
    if leader is None or not lease_holder_may_be_alive(leader.holder):
        return
    for schedule in snapshot.schedules.result():
        late_s = snapshot.now - schedule.due_slot if schedule.due_slot is not None else 0.0
        if late_s > deadline_s:
            yield Finding(
                subject=Subject("schedule", schedule.name),
                message=f"task {schedule.task} has been due for {format_elapsed_seconds(late_s)} and was not sent, "
                "although a beat is leading",
                calls=CallQuery(task=schedule.task),
                fix="check the log of the leading beat, and CeleriacScheduleOverdue in docs/runbooks.md",
                facts={
                    "due": format_local_time(schedule.due_slot),
                    "late_s": round_to_ms(late_s),
                    "deadline_s": deadline_s,
                    "leader": leader.holder,
                },
            )


@rule(code="DOC-304", name="schedule-faulty", level="trouble", reads=("declared",))
def check_invalid_schedules(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A schedule is invalid, so it is never sent.

    Its task does not run.

    Its cron expression, time zone or location is wrong, as `celeriac schedule list` shows.
    """
    for schedule in _declared_and_stored(snapshot):
        if schedule.fault:
            yield Finding(
                subject=Subject("schedule", schedule.name),
                message=f"it is never sent: {schedule.fault.splitlines()[0]}",
                fix={
                    "django": "correct its row in the admin",
                    "plan": "correct it in the plan",
                    "stored": "set it again, or delete it",
                }.get(schedule.source, "correct it in the app's code"),
                facts={"source": schedule.source, "task": schedule.task},
            )


@rule(code="DOC-305", name="schedule-skipped", level="trouble", reads=("overlaps",))
def check_skipped_schedules(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A schedule keeps being skipped, because its last run has not finished.

    Its task is running less often than planned.

    With `overlap = "skip"` or `"queue"`, one run has held up at least three occurrences and is more than 30 s old. It
    is advice if the task has often taken this long.
    """
    for schedule, run, is_usual in snapshot.overlaps.result():
        task_id = schedule.running or ""
        unfinished_s = snapshot.now - (schedule.sent_at or snapshot.now)
        is_waiting = run is not None and run.state not in ("running", "reserved")
        why, cancel = f"celeriac why {shell_quote(task_id)}", f"celeriac cancel {shell_quote(task_id)}"
        if is_waiting:
            state, fix = (
                "is still waiting to start",
                f"see what it is waiting for: {why}; if that run is no longer needed, remove it: {cancel}",
            )
        elif is_usual:
            state, fix = (
                "is still running, as is usual",
                "run the schedule less often, or make the task faster",
            )
        else:
            state = "has not finished" if run is None else "is still running"
            fix = (
                f"see where it is: {why}; if it hangs, stop it, and its work stays undone: {cancel}; "
                "a time_limit for the task ends such runs"
            )
        is_trouble = is_waiting or not is_usual
        yield Finding(
            at=f"schedule {schedule.name}",
            level="trouble" if is_trouble else "advice",
            message=f"its last {schedule.held_up} occurrences were "
            f"{'skipped' if schedule.overlap == 'skip' else 'held back'}, because the run of {schedule.task} "
            f"that was sent {format_elapsed_seconds(unfinished_s)} ago {state}",
            fix=fix,
            facts={"run": task_id, "held_up": schedule.held_up, "unfinished_s": round_to_ms(unfinished_s)},
            title=f'Schedule "{schedule.name}" is held up by its last run',
            task=schedule.task,
            affected=schedule.held_up,
            unit="missed occurrence",
            queues=(run.queue,) if run else (),
            subject=Subject("task", task_id),
            remedies=(Remedy("cancel" if is_waiting else "terminate", task_id),) if is_trouble else (),
            commands=(why, cancel) if is_trouble else (),
        )
