"""Changes to stored schedules. They apply at once or, inside a transaction, after it has committed.

Relays can apply staged changes twice or out of order. Where the plan has an outbox, each schedule's changes are
therefore numbered, and a change is ignored if a later one has been applied within the plan's `keep_keys`.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from hashlib import sha256
from typing import Literal

import msgspec
from celery import Celery
from msgspec.structs import replace

from celeriac.coordination import ABSENT, Coordination, open_coordination
from celeriac.errors import CeleriacError, ScheduleError
from celeriac.message import TaskMessage
from celeriac.plan import Plan
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK, SCHEDULE_CHANGE
from celeriac.runtime import configured_plan
from celeriac.schedule.definitions import declare_definition, decode_definition
from celeriac.schedule.ledger import Definition, ScheduleState
from celeriac.schedule.stored import StoredSchedules, conflict_error, decode_unless_damaged, retime_entry

Outcome = Literal["created", "changed", "unchanged", "deleted", "not found"]
_HORIZON_S = 36_525 * 86_400
_MAX_DELETE_ATTEMPTS = 50


class ScheduleChange(msgspec.Struct, frozen=True):
    """A change that was requested at the time `at`, by the store's clock.

    Attributes:
        definition: The schedule to set.
        until: The end of a pause.
        number: Its position among the schedule's changes, if it is staged.
        replaces: If given, nothing is set unless this is the `set_at` of the stored schedule, or 0 and there is none.
    """

    action: Literal["set", "delete", "pause", "resume"]
    name: str
    at: float
    definition: Definition | None = None
    until: float | None = None
    number: int = 0
    replaces: float | None = None


class _Order(msgspec.Struct):
    """The numbers of the latest change that was requested, and of the latest that was applied."""

    requested: int = 0
    applied: int = 0


class ScheduleEditor:
    """Applies changes to the stored schedules of an app. Methods raise `CoordinationError` if the store fails."""

    def __init__(self, app: Celery, plan: Plan, store: Coordination) -> None:
        self._app = app
        self._plan = plan
        self._store = store
        self._stored = StoredSchedules(store, plan.name)

    def submit(self, change: ScheduleChange) -> tuple[Outcome, bool]:
        """Apply or stage a change. Return its outcome, as of now, and whether it was staged.

        Raises:
            ScheduleError: If the schedule would never be sent.
            SendingError: If the change cannot be written in the transaction.
        """
        if (block := CURRENT_OUTBOX_BLOCK.get()) is not None and block.is_open:
            page = next(self._stored.read([change.name]), None)
            staged, outcome = self._edit(
                change, block.schedules.get(change.name, page and page.entry), change.at
            )
            with self._order_of(change) as order:
                order.requested += 1
            message = TaskMessage(
                msgspec.json.encode(replace(change, number=order.requested)), SCHEDULE_CHANGE
            )
            if block.store_messages(self._app, [message]):
                if staged is not None or outcome == "deleted":
                    block.note_schedule(change.name, staged)
                return outcome, True
        return self.apply(change), False

    def apply(self, change: ScheduleChange) -> Outcome:
        """Apply a change, unless it was staged and a later one has been applied."""
        if self._plan.outbox_url is None:
            return self._write(change)
        with self._order_of(change) as order:
            number = change.number or order.requested + 1
            if number <= order.applied:
                return "unchanged"
            order.requested, order.applied = max(order.requested, number), number
            return self._write(change)

    @contextmanager
    def _order_of(self, change: ScheduleChange) -> Iterator[_Order]:
        """Lock the order of a schedule's changes, and store it unless the block fails."""
        # A pause and an edit are independent of each other.
        kind = "pauses" if change.action in ("pause", "resume") else "edits"
        key = f"{self._plan.name[:80]}/schedule-{kind}/{sha256(change.name.encode()).hexdigest()}"
        with self._stored.lock("/order"):
            value, version = self._store.load_document(key) or (b"{}", ABSENT)
            yield (order := decode_unless_damaged(key, value, _Order) or _Order())
            self._store.compare_and_swap(key, version, msgspec.json.encode(order), self._plan.keep_keys)

    def _write(self, change: ScheduleChange) -> Outcome:
        if change.action == "delete":
            self._stored.record_deletion(change.name, change.at)
            return self._delete(change.name)
        outcome: Outcome = "not found"

        def edit(entry: ScheduleState | None) -> ScheduleState | None:
            nonlocal outcome
            # A one-off time can pass before the commit, so a staged change counts from when it was requested.
            changed, outcome = self._edit(
                change, entry, change.at if change.number else self._store.clock.now()
            )
            return changed

        self._stored.write({change.name: edit})
        return outcome

    def _delete(self, name: str) -> Outcome:
        for _ in range(_MAX_DELETE_ATTEMPTS):
            if not (pages := list(self._stored.read([name]))):
                return "not found"
            if self._stored.delete(pages):
                return "deleted"
        raise conflict_error(name)

    def _edit(
        self, change: ScheduleChange, entry: ScheduleState | None, now: float
    ) -> tuple[ScheduleState | None, Outcome]:
        """Return the entry to write, if any, and the outcome. `entry` is None if there is no such schedule."""
        if change.definition is not None:
            _require_expected_schedule(change, entry)
            return self._set(change.name, change.definition, entry, now)
        if entry is None or entry.definition is None:
            return None, "not found"
        if change.action == "delete":
            return None, "deleted"
        if change.action == "pause":
            changed = pause_entry(entry, now, change.until)
        else:
            changed = resume_entry(
                entry, now - declare_definition(self._app, change.name, entry.definition).offset_s
            )
        return changed, "unchanged" if changed is None else "changed"

    def _set(
        self, name: str, definition: Definition, entry: ScheduleState | None, now: float
    ) -> tuple[ScheduleState | None, Outcome]:
        new = declare_definition(self._app, name, definition)
        if new.fault or new.slots is None:
            raise invalid_schedule_error(name, str(new.fault), "correct the schedule or the plan")
        if entry is None or entry.text != new.slots.text:
            _require_occurrence(name, new.slots.next_occurrence_after(now), now)
        if entry is None or entry.definition is None:
            return ScheduleState(text=new.slots.text, settled=now, definition=definition), "created"
        outcome: Outcome = "changed"
        with suppress(CeleriacError):  # A definition that cannot be read is replaced.
            present, given = (decode_definition(self._app, name, it) for it in (entry.definition, definition))
            outcome = "unchanged" if present == given else "changed"
        # An unchanged schedule is still written if it is encrypted, so that it gets the newest key.
        if (entry.definition.headers, entry.definition.body) == (definition.headers, definition.body):
            return None, outcome
        old = declare_definition(self._app, name, entry.definition)
        retimed = retime_entry(entry, old, new, now, self._plan.beat.deadline.total_seconds())
        return replace(retimed, definition=definition), outcome


def apply_staged_change(app: Celery, payload: bytes) -> None:
    """Apply a change from the outbox. Raises `CeleriacError`, or `ValueError` if it cannot be read."""
    plan, change = configured_plan(app), msgspec.json.decode(payload, type=ScheduleChange)
    with closing(open_coordination(plan.coordination, plan.folder)) as store:
        ScheduleEditor(app, plan, store).apply(change)


def is_staged(name: str) -> bool:
    """Return whether the current transaction has set a schedule."""
    block = CURRENT_OUTBOX_BLOCK.get()
    return block is not None and block.is_open and block.schedules.get(name) is not None


def pause_entry(entry: ScheduleState, now: float, until: float | None) -> ScheduleState | None:
    """Return the entry of a paused schedule, or None if it already has this pause."""
    if entry.paused_at is not None and entry.paused_until == until:
        return None
    return replace(entry, paused_at=entry.paused_at or now, paused_until=until)


def resume_entry(entry: ScheduleState, since: float) -> ScheduleState | None:
    """Return the entry of a schedule whose occurrences after `since` are sent again, or None if it is not paused."""
    if entry.paused_at is None:
        return None
    return replace(entry, paused_at=None, paused_until=None, settled=max(entry.settled, since))


def invalid_schedule_error(name: object, problem: str, fix: str) -> ScheduleError:
    """Return the error for a schedule that cannot be stored."""
    return ScheduleError("SCHED-011", f"schedule {name!r:.100} cannot be set: {problem}.", fix=fix)


def _require_expected_schedule(change: ScheduleChange, entry: ScheduleState | None) -> None:
    stored = entry.definition if entry else None
    if change.replaces is None or change.replaces == (stored.set_at if stored else 0.0):
        return
    if stored is None:
        problem = "has been deleted"
    elif change.replaces:
        problem = "has been changed since you opened it"
    else:
        problem = "already exists"
    raise ScheduleError(
        "SCHED-650",
        f'schedule "{change.name}" {problem}. Nothing was saved.',
        fix="look at the schedule, and then save yours anyway or under another name",
        is_outdated=True,
    )


def _require_occurrence(name: str, first: float | None, now: float) -> None:
    if first is None:
        raise invalid_schedule_error(name, "its time has passed", "choose a time in the future")
    # Dates end with the year 9999, and one time beyond that could not be shown on any page that lists it.
    if first - now > _HORIZON_S:
        raise invalid_schedule_error(name, "it is over a hundred years away", "pause or delete it instead")
