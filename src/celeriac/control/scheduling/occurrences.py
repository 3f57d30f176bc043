"""The past occurrences of a schedule, and the states of their runs."""

from collections import defaultdict
from datetime import date, datetime, time, tzinfo
from functools import cache
from itertools import islice, takewhile
from typing import NamedTuple
from uuid import uuid4

import msgspec
from celery import Celery, states
from msgspec.structs import replace

from celeriac.app.pending_stores import PendingTasks
from celeriac.control.history import History, lifecycle_state
from celeriac.control.scheduling.manual_runs import BACKFILL_TTL, ManualRuns
from celeriac.coordination import ABSENT, Coordination
from celeriac.coordination.documents import overwrite_document
from celeriac.errors import ScheduleError
from celeriac.message.task import epoch_seconds
from celeriac.message.user_data import Public
from celeriac.message.wire import UNAUTHENTICATED_REASONS
from celeriac.pending import TaskFilter
from celeriac.plan import Plan
from celeriac.records import DeadLetterStore, Letter, LetterFilter
from celeriac.schedule.dispatch import find_last_missed
from celeriac.schedule.ledger import ScheduleLedger, ScheduleState, backfill_key
from celeriac.schedule.sending import has_result_backend
from celeriac.schedule.slots import DeclaredSchedule, count_from, is_counted_from_last_run, occurrences_after
from celeriac.schedule.stored import conflict_error

_RESULT_STATES = {
    "SUCCESS": "succeeded", "FAILURE": "failed", "REVOKED": "revoked", "STARTED": "running", "RETRY": "retrying",
}  # fmt: skip
#: The states in which a backfill sends an occurrence.
UNDONE = ("unsent", "missed", "skipped", "failed", "dead", "discarded", "rejected", "revoked", "expired")
#: The states in which a backfill sends an occurrence only on request.
_MAY_BE_DONE = ("succeeded", "unknown", "replayed")
_MAX_BACKFILL, _MAX_PENDING = 1000, 100_000
#: How many of a task's newest dead letters are searched for the runs of an occurrence.
_MAX_LETTERS = 10_000


class Occurrence(msgspec.Struct, frozen=True, kw_only=True):
    """A past occurrence.

    Attributes:
        slot: Its time in epoch seconds, without jitter.
        state: The state of its latest run, or "missed" or "skipped". It is "due" if beat will still send it, "unknown"
            if it may have been sent but neither the history nor the result backend has its run, and otherwise "unsent".
            It is "replayed" if a dead letter of the occurrence has been replayed, and is not known to have ended.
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


def read_latest_backfill(store: Coordination, project: str, name: str, slot: float) -> str | None:
    """Return the task id of an occurrence's latest backfill, if it has had one."""
    backfill = store.load_document(backfill_key(project, ScheduleLedger(store, project).task_id(name, slot)))
    return backfill.value.decode() if backfill else None


def record_latest_backfill(store: Coordination, project: str, name: str, slot: float, task_id: str) -> None:
    """Record a task that has been sent for an occurrence by other means as its latest backfill."""
    key = backfill_key(project, ScheduleLedger(store, project).task_id(name, slot))
    overwrite_document(store, key, task_id.encode(), BACKFILL_TTL)


class DeadRun(NamedTuple):
    """A run of an occurrence that has become a dead letter, with its newest letter and its present state."""

    task_id: str
    letter: Letter
    state: str


class DeadRuns:
    """Finds the runs of an occurrence that have become dead letters. A replay can revive any of them."""

    def __init__(self, app: Celery, records: DeadLetterStore, history: History) -> None:
        self._app = app
        self._records = records
        self._history = history
        self._letters_of_task = cache(self._read_letters_by_occurrence)

    def of_occurrence(self, task: str | None, name: str, slot: float) -> list[DeadRun]:
        """Return the runs, the last to fail first. Raises `RecordsError` if the dead letters are unavailable."""
        letters = self._letters_of_task(task).get((name, slot), {})
        return [DeadRun(task_id, letter, self._read_state(letter)) for task_id, letter in letters.items()]

    def _read_letters_by_occurrence(self, task: str | None) -> dict[tuple[str, float], dict[str, Letter]]:
        found: dict[tuple[str, float], dict[str, Letter]] = defaultdict(dict)
        for letter in self._records.find_for_list(LetterFilter(task=task), _MAX_LETTERS):
            message = letter.to_message()
            if message.schedule is None or message.slot is None or letter.reason in UNAUTHENTICATED_REASONS:
                continue
            found[message.schedule, message.slot].setdefault(str(letter.task_id), letter)
        return found

    def _read_state(self, letter: Letter) -> str:
        if letter.state == "waiting":
            return "dead"
        if letter.state == "discarded":
            return "discarded"
        state = read_run_state(self._app, self._history, str(letter.task_id))
        # The result backend keeps the earlier failure until the replay has ended.
        if state in (None, "failed", "dead") and not self._has_replay_failed(letter):
            return "replayed"
        return state or "failed"

    def _has_replay_failed(self, letter: Letter) -> bool:
        if not has_result_backend(self._app):
            return False
        result = self._app.backend.get_task_meta(letter.task_id)
        if result["status"] != states.FAILURE:
            return False
        return epoch_seconds(result.get("date_done")) > (letter.claimed_at or letter.died_at)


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
        self._records = DeadLetterStore(plan.state, plan.folder)
        self._dead_runs = DeadRuns(app, self._records, self._history)
        #: The version of each occurrence's backfill record when it was read.
        self._versions: dict[float, int] = {}

    def close(self) -> None:
        """Close the database connections."""
        self._records.close()
        self._history.close()

    def recent(self, now: float) -> list[Occurrence]:
        """Return the past occurrences that the ledger remembers or a backfill has recently sent, newest first."""
        (manual,) = ManualRuns(self._store, self._plan.name).read([self._declared.name])
        handled = {slot for slot, outcome in self._entry.recent if outcome != "skipped" or slot <= now}
        backfilled = {run.slot for run in manual if run.slot is not None}
        return self._look_up(sorted(handled | backfilled, reverse=True), {})

    def plan_backfill(self, start: str, end: str, now: float, *, again: bool) -> list[Occurrence]:
        """Return the past occurrences of a range, and select those to send. See `ScheduleService.backfill`."""
        declared, entry = self._declared, self._entry
        times = declared.slots
        if times is None:
            raise _range_error(f"the schedule is invalid: {declared.fault}", "correct the schedule")
        times = count_from(times, 0.0)
        first, last = _parse_time(start, times.zone, time.min), _parse_time(end, times.zone, time.max)
        if first > last:
            raise _range_error("the range ends before it starts", "swap its start and its end")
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
        for latest in self._look_up(slots, {task.id: task.state for task in queued}):
            item = self._with_replayed_run(latest)
            is_unsent = is_active and item.slot > (missed or entry.settled)
            is_due = is_unsent or item.slot in (entry.picked, *entry.waiting)
            state = "due" if is_due and item.state == "unsent" else item.state
            is_selected = state in UNDONE or (again and state in _MAY_BE_DONE)
            found.append(replace(item, state=state, is_selected=is_selected))
        return found

    def _with_replayed_run(self, occurrence: Occurrence) -> Occurrence:
        """If the latest run has left the work undone, prefer any run that a replay has revived."""
        if occurrence.task_id is None or occurrence.state not in UNDONE:
            return occurrence
        for run in self._dead_runs.of_occurrence(self._declared.task, self._declared.name, occurrence.slot):
            if run.state not in UNDONE:
                return replace(occurrence, state=run.state, task_id=run.task_id)
        return occurrence

    def _run_in_period(self, start: float, end: float | None) -> float:
        """Return the occurrence that beat has handled in one period of a drifting interval, or else its start."""
        handled = (at for at, _ in self._entry.recent if at >= start and (end is None or at < end))
        return next(handled, start)

    def new_task_id(self, slot: float) -> str:
        """Record and return the id for another run of an occurrence. An earlier id may be revoked or have a result."""
        task_id = str(uuid4())
        if not self._store.compare_and_swap(
            self._key(slot), self._versions[slot], task_id.encode(), BACKFILL_TTL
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
        return backfill_key(self._plan.name, self._ledger.task_id(self._declared.name, slot))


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
