"""The past occurrences of a schedule, and the states of their runs."""

from __future__ import annotations

from datetime import date, datetime, time, timedelta, tzinfo
from itertools import islice, takewhile
from uuid import uuid4

import msgspec
from celery import Celery
from msgspec.structs import replace

from celeriac.app.pending import PendingTasks
from celeriac.control.runs import History, lifecycle_state
from celeriac.coordination import ABSENT, Coordination
from celeriac.errors import ScheduleError
from celeriac.message.user_data import Public
from celeriac.pending import TaskFilter
from celeriac.plan import Plan
from celeriac.schedule.dispatch import find_last_missed
from celeriac.schedule.ledger import ScheduleLedger, ScheduleState
from celeriac.schedule.sending import has_result_backend
from celeriac.schedule.slots import DeclaredSchedule, count_from, is_counted_from_last_run, occurrences_after
from celeriac.schedule.stored import conflict_error

_RESULT_STATES = {
    "SUCCESS": "succeeded", "FAILURE": "failed", "REVOKED": "revoked", "STARTED": "running", "RETRY": "retrying",
}  # fmt: skip
#: The states in which a backfill sends an occurrence.
UNDONE = ("unsent", "missed", "skipped", "failed", "dead", "discarded", "rejected", "revoked", "expired")
_MAX_BACKFILL, _MAX_PENDING = 1000, 100_000
#: How long the task id of a backfilled occurrence is remembered.
_BACKFILL_TTL = timedelta(days=90)


class Occurrence(msgspec.Struct, frozen=True, kw_only=True):
    """A past occurrence.

    Attributes:
        slot: Its time in epoch seconds, without jitter.
        state: The state of its latest run, or "missed" or "skipped". It is "due" if beat will still send it, "unknown"
            if it may have been sent but neither the history nor the result backend has its run, and otherwise "unsent".
        task_id: The id of its latest run, if it is known to have one.
        is_selected: Whether the backfill sends it. `state` is then that of the earlier run.
    """

    slot: float
    state: Public[str]
    task_id: Public[str | None] = None
    is_selected: bool = False


def read_run_state(app: Celery, history: History, task_id: str) -> str | None:
    """Return a task's state from the history or the result backend, or None if neither has it."""
    run = history.get(task_id)
    recorded = lifecycle_state(run) if run else None
    if recorded in ("succeeded", *UNDONE) or not has_result_backend(app):
        return recorded
    # The history can lag behind.
    return _RESULT_STATES.get(app.backend.get_task_meta(task_id)["status"], recorded)


def read_occurrence_task_ids(
    store: Coordination, project: str, name: str, slot: float
) -> tuple[str, str | None]:
    """Return the id under which beat sends an occurrence, and that of its latest backfill if it has had one."""
    regular = ScheduleLedger(store, project).task_id(name, slot)
    backfill = store.load_document(_backfill_key(project, regular))
    return regular, backfill.value.decode() if backfill else None


def _backfill_key(project: str, regular_task_id: str) -> str:
    return f"{project}/backfill/{regular_task_id}"


class OccurrenceRuns:
    """Finds the latest run of each occurrence of one schedule, which beat or a backfill has sent."""

    def __init__(
        self, app: Celery, plan: Plan, store: Coordination, declared: DeclaredSchedule, entry: ScheduleState
    ) -> None:
        self._app = app
        self._plan = plan
        self._store = store
        self._declared = declared
        self._entry = entry
        self._ledger = ScheduleLedger(store, plan.name)
        self._history = History(plan)
        #: The version of each occurrence's backfill record when it was read.
        self._versions: dict[float, int] = {}

    def close(self) -> None:
        """Close the history."""
        self._history.close()

    def recent(self) -> list[Occurrence]:
        """Return the occurrences that the ledger remembers, newest first."""
        return self._look_up(sorted(dict(self._entry.recent), reverse=True), {})

    def plan_backfill(self, start: str, end: str, now: float, *, again: bool) -> list[Occurrence]:
        """Return the past occurrences of a range, and select those to send. See `ScheduleService.backfill`."""
        declared, entry = self._declared, self._entry
        times = declared.slots
        if times is None:
            raise _range_error(f"the schedule is invalid: {declared.fault}", "correct the schedule")
        times = count_from(times, 0.0)
        first, last = _parse_time(start, times.zone, time.min), _parse_time(end, times.zone, time.max)
        if first > last:
            raise _range_error("the range ends before it starts", "swap --from and --to")
        in_range = takewhile(lambda slot: slot <= min(last, now), occurrences_after(times, first - 0.001))
        if len(slots := list(islice(in_range, _MAX_BACKFILL + 1))) > _MAX_BACKFILL:
            raise _range_error(f"the range has more than {_MAX_BACKFILL:,} occurrences", "split the range")
        if is_counted_from_last_run(times):
            slots = [self._run_in_period(slot, times.next_occurrence_after(slot)) for slot in slots]
        with PendingTasks.of(self._app) as pending:
            queued = pending.scan(TaskFilter(task=declared.task), None, limit=_MAX_PENDING).tasks
        deadline_s = self._plan.beat.deadline.total_seconds()
        missed = find_last_missed(self._app, declared, entry, now, deadline_s)
        is_active = entry.text == times.text and entry.paused_at is None
        found = []
        for item in self._look_up(slots, {task.id: task.state for task in queued}):
            is_unsent = is_active and item.slot > (missed or entry.settled)
            is_due = is_unsent or item.slot in (entry.claimed, *entry.waiting)
            state = "due" if is_due and item.state == "unsent" else item.state
            is_selected = state in UNDONE or (again and state in ("succeeded", "unknown"))
            found.append(replace(item, state=state, is_selected=is_selected))
        return found

    def _run_in_period(self, start: float, end: float | None) -> float:
        """Return the occurrence that beat has handled in one period of a drifting interval, or else its start."""
        handled = (at for at, _ in self._entry.recent if at >= start and (end is None or at < end))
        return next(handled, start)

    def new_task_id(self, slot: float) -> str:
        """Record and return the id for another run of an occurrence. An earlier id may be revoked or have a result."""
        task_id = str(uuid4())
        if not self._store.compare_and_swap(
            self._key(slot), self._versions[slot], task_id.encode(), _BACKFILL_TTL
        ):
            raise conflict_error(self._declared.name)
        return task_id

    def _look_up(self, slots: list[float], queued: dict[str | None, str]) -> list[Occurrence]:
        found, handled = [], dict(self._entry.recent)
        backfills = self._store.load_documents([self._key(slot) for slot in slots])
        for slot, backfill in zip(slots, backfills, strict=True):
            self._versions[slot] = backfill.version if backfill else ABSENT
            task_id = self._ledger.task_id(self._declared.name, slot, self._entry.rewound_from)
            task_id = backfill.value.decode() if backfill else task_id
            state = queued.get(task_id) or read_run_state(self._app, self._history, task_id)
            if state or backfill or handled.get(slot) == "sent":
                found.append(Occurrence(slot=slot, state=state or "unknown", task_id=task_id))
            else:
                found.append(Occurrence(slot=slot, state=handled.get(slot, self._unrecorded_state(slot))))
        return found

    def _unrecorded_state(self, slot: float) -> str:
        """Return "unknown" if the occurrence can be among the sent ones that the ledger no longer lists."""
        entry = self._entry
        listed = [at for at, outcome in entry.recent if outcome == "sent"]
        is_older = slot <= (entry.last_slot or 0.0) and all(slot < at for at in listed)
        return "unknown" if is_older and entry.sent > len(listed) else "unsent"

    def _key(self, slot: float) -> str:
        return _backfill_key(self._plan.name, self._ledger.task_id(self._declared.name, slot))


def _parse_time(text: str, zone: tzinfo, time_of_date: time) -> float:
    try:
        is_date = len(text) <= len("2026-11-20")
        at = (
            datetime.combine(date.fromisoformat(text), time_of_date)
            if is_date
            else datetime.fromisoformat(text)
        )
        return max(0.0, (at if at.tzinfo else at.replace(tzinfo=zone)).timestamp())
    except (ValueError, OverflowError) as error:
        raise _range_error(
            f'"{text}" is not a date or a time', "write 2026-11-20 or 2026-11-20T18:00"
        ) from error


def _range_error(problem: str, fix: str) -> ScheduleError:
    return ScheduleError("SCHED-013", f"nothing was sent, because {problem}.", fix=fix)
