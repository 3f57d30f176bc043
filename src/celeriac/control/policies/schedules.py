"""Operator actions on schedules: list, preview, run now, skip, pause and resume."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from difflib import get_close_matches
from uuid import uuid4

import msgspec
from celery import Celery
from kombu.exceptions import OperationalError
from msgspec.structs import replace

from celeriac.compat.sending import describe_argument_mismatch
from celeriac.control.acting import audited_action
from celeriac.coordination import ABSENT, LeaseTerm, open_coordination
from celeriac.errors import CeleriacError, ScheduleError
from celeriac.redaction import shell_quote
from celeriac.schedule.dispatch import DISPATCH_BATCH_SIZE
from celeriac.schedule.leadership import beat_lease_name
from celeriac.schedule.ledger import OFF, LedgerEntry, ScheduleLedger, ScheduleState
from celeriac.schedule.planned import ConditionalTimes
from celeriac.schedule.reading import app_plan_or_default, read_enabled_schedules
from celeriac.schedule.sending import SchedulePublisher, has_task_ended
from celeriac.schedule.slots import DeclaredSchedule, count_missed_occurrences
from celeriac.system.clock import SYSTEM, Clock
from celeriac.transports.generic import broker_unreachable_error, summarize_error

#: Beat writes a ledger entry only a few times per occurrence, so this many conflicts in a row indicate another
#: problem.
_MAX_WRITE_ATTEMPTS = 50
_Change = Callable[[ScheduleState], ScheduleState | None]


class ScheduleReport(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a schedule. Times are epoch seconds. A slot is one occurrence, identified by its time.

    Attributes:
        source: "plan", "code" (`beat_schedule` or `add_periodic_task`) or "django" (the admin's tables).
        when: A description of when it runs.
        state: "active", "paused", "new" (beat has not seen it yet) or "faulty" (`fault` has the reason).
        next_slot: The next occurrence. None if there is none, or if the schedule is paused indefinitely.
        due_slot: The first occurrence that is due and unsent. None if there is none, or if the schedule is paused.
        sent: The number of sent occurrences. `missed`, `skipped` and `waiting` are counted likewise.
        running: The id of the last run, if its result shows that it is unfinished. Only for overlap "skip" and
            "queue".
        zone: The name of the schedule's time zone.
        paused_until: When a paused schedule resumes automatically.
        held_up: The number of consecutive occurrences that were skipped or queued because `running` is unfinished.
    """

    name: str
    task: str
    source: str
    when: str
    state: str
    catch_up: str
    overlap: str
    next_slot: float | None
    due_slot: float | None
    last_slot: float | None
    sent_at: float | None
    task_id: str | None
    sent: int
    missed: int
    skipped: int
    waiting: int
    running: str | None
    zone: str
    fault: str | None
    paused_until: float | None = None
    held_up: int = 0


class UpcomingRuns(msgspec.Struct, frozen=True, kw_only=True):
    """The next occurrences of a schedule, in epoch seconds."""

    name: str
    task: str
    zone: str
    slots: tuple[float, ...]


@contextmanager
def open_schedule_service(app: Celery, clock: Clock = SYSTEM) -> Iterator[ScheduleService]:
    """Open a `ScheduleService` for an app whose tasks are already imported, and close it after the block.

    Raises:
        CoordinationError: If the coordination store cannot be opened.
    """
    schedules = ScheduleService(app, clock)
    try:
        yield schedules
    finally:
        schedules.close()


class ScheduleService:
    """Lists, runs, skips, pauses and resumes an app's schedules, whose state is in the coordination store."""

    def __init__(self, app: Celery, clock: Clock = SYSTEM) -> None:
        plan = app_plan_or_default(app)
        self._plan = plan
        self._app = app
        self._clock = clock
        self._store = open_coordination(plan.coordination, plan.folder)
        self._ledger = ScheduleLedger(self._store, plan.name)
        self._lease = beat_lease_name(plan.name)
        self.reload()

    def reload(self) -> None:
        """Read the declared schedules again. Those in a database can change while the service is open."""
        self._declared = {declared.name: declared for declared in read_enabled_schedules(self._app)}

    def close(self) -> None:
        """Close the coordination store."""
        self._store.close()

    def beat_leader_lease(self) -> LeaseTerm | None:
        """Return the lease of the leading beat process, or None if there is no leader."""
        return self._store.current_lease(self._lease)

    def schedule_reports(self, names: Iterable[str] = ()) -> list[ScheduleReport]:
        """Return the current state of the named schedules, or of all schedules sorted by name."""
        selected, now = self._get_schedules_by_name(names), self._clock.wall()
        reports = []
        for start in range(0, len(selected), DISPATCH_BATCH_SIZE):
            batch = selected[start : start + DISPATCH_BATCH_SIZE]
            pages = self._ledger.read_many([declared.name for declared in batch])
            reports += [
                self._build_schedule_report(declared, pages.get(declared.name), now) for declared in batch
            ]
        return reports

    def upcoming_runs(self, names: Iterable[str] = (), count: int = 5) -> list[UpcomingRuns]:
        """Return the next occurrences of the named schedules, or of all schedules, even if they are paused."""
        now = self._clock.wall()
        return [
            UpcomingRuns(
                name=declared.name,
                task=declared.task,
                zone=_time_zone_name(declared),
                slots=tuple(_next_occurrences(declared, now, count)),
            )
            for declared in self._get_schedules_by_name(names)
        ]

    def run_now(self, name: str, *, force: bool = False) -> str:
        """Send a schedule's task now, in addition to its regular occurrences, and return the task id.

        With overlap "skip" or "queue", the previous run must have finished unless `force` is set.

        Raises:
            ScheduleError: If there is no such schedule, its previous run is unfinished, or the task rejects the
                arguments.
            BrokerError: If the task cannot be published.
        """
        declared = self._get_schedules_by_name([name])[0]
        with audited_action(self._plan, "run", f"schedule {name}") as entry:
            task_id = self._send_manual_run(declared, force=force)
            entry.outcome = f"sent {task_id}"
            return task_id

    def _send_manual_run(self, declared: DeclaredSchedule, *, force: bool) -> str:
        name = declared.name
        stored, now = self._ledger.read(name), self._clock.wall()
        running = stored.entry.running if stored is not None else None
        if declared.overlap != "allow" and stored is not None and running is not None and not force:
            since = stored.entry.running_since or now
            if not has_task_ended(self._app, running, since, now):
                raise ScheduleError(
                    "SCHED-004",
                    f'the last run of schedule "{name}" has not ended: {running}.',
                    fix=f"wait for it (celeriac why {shell_quote(running)}), or pass --force",
                )
        task = self._app.tasks.get(declared.task)
        why = None if task is None else describe_argument_mismatch(task, declared.args, declared.kwargs)
        if why:
            raise ScheduleError(
                "SCHED-008",
                f'{declared.task} does not take the arguments of schedule "{name}": {why}.',
                fix="change its args and kwargs to match the task's signature",
            )
        task_id = str(uuid4())
        publisher = SchedulePublisher(self._app)
        try:
            publisher.send(declared, task_id)
        except OperationalError as error:
            if isinstance(error, CeleriacError):
                raise
            raise broker_unreachable_error(self._plan.broker, summarize_error(error)) from error
        finally:
            publisher.close()
        if declared.overlap != "allow":
            self._update_ledger_entry(
                declared, lambda entry: replace(entry, running=task_id, running_since=now)
            )
        return task_id

    def pause(self, names: Iterable[str], until: float | None = None) -> list[str]:
        """Pause schedules, and return those whose pause is new or has changed.

        They resume automatically at `until`, in epoch seconds. If it is None, they stay paused until `resume` is
        called.
        """
        now = self._clock.wall()

        def mark_paused(entry: ScheduleState) -> ScheduleState | None:
            if entry.paused_at is not None and entry.paused_until == until:
                return None
            return replace(entry, paused_at=entry.paused_at or now, paused_until=until)

        return self._update_schedules_with_audit("pause", names, mark_paused)

    def skip_next_run(self, name: str) -> float:
        """Skip a schedule's next occurrence, and return its time in epoch seconds.

        Raises:
            ScheduleError: If the schedule has no next occurrence.
        """
        declared = self._get_schedules_by_name([name])[0]
        with audited_action(self._plan, "skip", f"schedule {name}") as entry:
            skipped: list[float] = []

            def skip_next_occurrence(entry: ScheduleState) -> ScheduleState:
                slot = _next_occurrence_to_send(declared, entry, self._clock.wall())
                if slot is None:
                    raise ScheduleError(
                        "SCHED-007",
                        f'schedule "{name}" has no future run to skip.',
                        fix="see celeriac schedule next",
                    )
                skipped[:] = [slot]
                return replace(entry, settled=slot, skipped=entry.skipped + 1)

            self._update_ledger_entry(declared, skip_next_occurrence)
            entry.outcome = f"skipped {datetime.fromtimestamp(skipped[0], UTC):%Y-%m-%d %H:%M:%S} UTC"
            return skipped[0]

    def resume(self, names: Iterable[str]) -> list[str]:
        """Resume schedules, and return those that were paused. Occurrences that fell within the pause are not sent."""
        now = self._clock.wall()

        def mark_resumed(entry: ScheduleState) -> ScheduleState | None:
            if entry.paused_at is None:
                return None
            return replace(entry, paused_at=None, paused_until=None, settled=max(entry.settled, now))

        return self._update_schedules_with_audit("resume", names, mark_resumed)

    def _update_schedules_with_audit(self, verb: str, names: Iterable[str], change: _Change) -> list[str]:
        """Apply a change to several schedules under one audit entry, and return the names of those that changed."""
        selected = self._get_schedules_by_name(names)
        with audited_action(
            self._plan, verb, f"schedule {', '.join(declared.name for declared in selected)}"
        ) as entry:
            changed = [declared.name for declared in selected if self._update_ledger_entry(declared, change)]
            entry.outcome = f"changed {', '.join(changed) or 'none'}"
            return changed

    def _get_schedules_by_name(self, names: Iterable[str]) -> list[DeclaredSchedule]:
        named = list(names)
        for name in named:
            if name not in self._declared:
                close = get_close_matches(name, self._declared, n=1)
                raise ScheduleError(
                    "SCHED-005",
                    f'there is no schedule "{name}".',
                    known=sorted(self._declared),
                    fix=f'write "{close[0]}"' if close else "declare it in the plan, the code or the admin",
                    is_not_found=True,
                )
        return [self._declared[name] for name in named or sorted(self._declared)]

    def _update_ledger_entry(self, declared: DeclaredSchedule, change: _Change) -> bool:
        """Update a ledger entry, retrying on conflicts with beat. Return False if there is nothing to change."""
        for _ in range(_MAX_WRITE_ATTEMPTS):
            stored = self._ledger.read(declared.name)
            if stored is None:
                # Beat has not seen this schedule yet, so create its entry. Its occurrences count from now.
                text = declared.slots.text if declared.slots is not None else OFF
                stored = LedgerEntry(
                    declared.name, ScheduleState(text=text, settled=self._clock.wall()), ABSENT
                )
            changed = change(stored.entry)
            if changed is None:
                return False
            if self._ledger.write(stored, changed) is not None:
                return True
        raise ScheduleError(
            "SCHED-006",
            f'schedule "{declared.name}" is being changed by other processes.',
            fix="try again",
        )

    def _build_schedule_report(
        self, declared: DeclaredSchedule, stored: LedgerEntry | ScheduleError | None, now: float
    ) -> ScheduleReport:
        if isinstance(stored, ScheduleError):
            raise stored
        entry = stored.entry if stored is not None else ScheduleState(text="", settled=now)
        state = "new" if stored is None else "active" if entry.paused_at is None else "paused"
        running = entry.running if declared.overlap != "allow" else None
        if running is not None and has_task_ended(self._app, running, entry.running_since or now, now):
            running = None
        return ScheduleReport(
            name=declared.name,
            task=declared.task,
            source=declared.source,
            when=declared.slots.text if declared.slots is not None else "",
            state="faulty" if declared.fault else state,
            catch_up=declared.catch_up,
            overlap=declared.overlap,
            next_slot=None if declared.fault else _next_occurrence_to_send(declared, entry, now),
            paused_until=entry.paused_until,
            due_slot=_overdue_occurrence(declared, entry, now)
            if state == "active" and not declared.fault
            else None,
            last_slot=entry.last_slot,
            sent_at=entry.sent_at,
            task_id=entry.task_id,
            sent=entry.sent,
            missed=entry.missed,
            skipped=entry.skipped,
            waiting=len(entry.waiting),
            running=running,
            held_up=_count_held_up_occurrences(declared, entry) if running and state == "active" else 0,
            zone=_time_zone_name(declared),
            fault=declared.fault,
        )


def _count_held_up_occurrences(declared: DeclaredSchedule, entry: ScheduleState) -> int:
    if declared.slots is None or entry.running_since is None:
        return 0
    since_start = count_missed_occurrences(declared.slots, entry.running_since, entry.settled)
    # Occurrences that passed during a pause or an outage of beat are settled too.
    return min(since_start, entry.skipped + len(entry.waiting))


def _next_occurrence_to_send(declared: DeclaredSchedule, entry: ScheduleState, now: float) -> float | None:
    """Return the next occurrence that will be sent, or None if there is none or the pause is indefinite."""
    is_paused = entry.paused_at is not None
    if declared.slots is None or (is_paused and entry.paused_until is None):
        return None
    settled = entry.settled if entry.text == declared.slots.text else 0.0
    return declared.slots.next_occurrence_after(max(now, settled, entry.paused_until or 0.0))


def _overdue_occurrence(declared: DeclaredSchedule, entry: ScheduleState, now: float) -> float | None:
    if entry.claimed is not None:
        return entry.claimed
    slots = declared.slots
    # If the schedule's timing has changed, its past occurrences are not due. Only beat calls a custom `is_due`.
    if slots is None or entry.text != slots.text or isinstance(slots, ConditionalTimes):
        return None
    following = slots.next_occurrence_after(max(entry.settled, declared.since or 0.0))
    return following if following is not None and following <= now else None


def _next_occurrences(declared: DeclaredSchedule, moment: float, count: int) -> Iterator[float]:
    for _ in range(count):
        following = declared.slots.next_occurrence_after(moment) if declared.slots is not None else None
        if following is None:
            return
        yield following
        moment = following


def _time_zone_name(declared: DeclaredSchedule) -> str:
    return "UTC" if declared.slots is None else str(declared.slots.zone)
