"""The ledger, which records the progress of each schedule in the coordination store.

Each schedule has one versioned document. The leader picks an occurrence in it before publishing the task, and marks it
as sent afterwards. A new leader can therefore tell which occurrences may already have been sent.
"""

import zlib
from collections.abc import Container, Sequence
from datetime import timedelta
from hashlib import sha256
from typing import Any
from uuid import UUID, uuid5

import msgspec

from celeriac.connections.scripts import split_into_requests
from celeriac.coordination import ABSENT, ConditionalWrite, Coordination, LeaseTerm, VersionedValue
from celeriac.errors import ScheduleError
from celeriac.message import wire
from celeriac.schedule.slots import RowState

_TASK_ID_NAMESPACE = UUID("0a3a9d0e-6d0b-5f0e-9d8e-5c6c1c8f1f57")
_KEY_CHARACTERS_MAX = 200
#: The `ScheduleState.text` of a disabled schedule.
OFF = ""


class Definition(msgspec.Struct, frozen=True):
    """A schedule that was created at run time. See `celeriac.schedule.definitions`.

    Attributes:
        headers: The task's name, the schedule's other settings, and the headers of encryption and signing.
        body: The arguments.
        set_at: When it was stored.
    """

    headers: dict[str, Any]
    body: bytes
    set_at: float


class ScheduleState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored state of one schedule. Times and occurrences are epoch seconds.

    Attributes:
        text: A description of the schedule's times, or OFF if it is disabled. Occurrences are counted from its last
            change.
        settled: Every occurrence up to this one has been sent, skipped or missed.
        picked: The occurrence that is being sent. It may already have reached the broker.
        picked_in: The term in which the occurrence was picked.
        waiting: Occurrences that are waiting for the previous run to finish, with `overlap = "queue"`.
        sent, missed, skipped: The number of occurrences with each outcome.
        last_slot, sent_at, task_id: The most recently sent task.
        running: The id of the last task, if `overlap` needs it and it has not been seen to finish.
        paused_at: When the schedule was paused, or None.
        paused_until: When the pause ends, or None if it must be resumed manually.
        written_at: When a leader last changed the entry, by that leader's clock.
        rewound_from: The time that a leader with a fast clock had reached before the schedule was moved back.
        recent: The latest occurrences, oldest first, each with "sent", "skipped" or "missed".
        last_run: For the application's own schedules, the time that the next run counts from.
        row: The state of its row in django-celery-beat's tables, as it was last applied.
        definition: The schedule itself, if it was created at run time.
        is_moving: Whether `celeriac move` has stopped this stored schedule, to transfer it to another store.
        skips: The occurrences that an operator has skipped in advance. See `celeriac.schedule.skips`.
    """

    text: str
    settled: float
    picked: float | None = msgspec.field(default=None, name="claimed")
    picked_in: int = msgspec.field(default=0, name="claimed_in")
    picked_at: float = msgspec.field(default=0.0, name="claimed_at")
    waiting: tuple[float, ...] = ()
    sent: int = 0
    missed: int = 0
    skipped: int = 0
    last_slot: float | None = None
    sent_at: float | None = None
    task_id: str | None = None
    running: str | None = None
    running_since: float | None = None
    paused_at: float | None = None
    paused_until: float | None = None
    written_at: float = 0.0
    rewound_from: float = 0.0
    recent: tuple[tuple[float, str], ...] = ()
    last_run: float | None = None
    row: RowState | None = None
    definition: Definition | None = None
    is_moving: bool = False
    skips: tuple[float, ...] = ()

    def recent_with(self, occurrence: float, outcome: str) -> tuple[tuple[float, str], ...]:
        """Return `recent` with another occurrence, and without the oldest if it has ten."""
        return (*self.recent[-9:], (occurrence, outcome))

    def disabled(self) -> ScheduleState:
        """Return the state after the schedule has been disabled or removed."""
        # Enabling the row then counts as a change, even if none of its times changes.
        row = self.row and self.row._replace(saved_at=0.0)
        return msgspec.structs.replace(self, text=OFF, waiting=(), picked=None, picked_at=0.0, row=row)


#: Stands for a stored schedule's entry that cannot be decoded. It is listed as faulty, and can be replaced or deleted.
_DAMAGED = ScheduleState(text=OFF, settled=0.0, definition=Definition({}, b"", 0.0))


class LedgerEntry(msgspec.Struct, frozen=True):
    """A schedule's state with its version in the store. The version is ABSENT if it has not been stored yet."""

    name: str
    entry: ScheduleState
    version: int


class ScheduleLedger:
    """Reads and writes the stored progress of one project's schedules."""

    def __init__(self, store: Coordination, project: str, kind: str = "schedule") -> None:
        """Create a ledger. Stored schedules have their own `kind`, whose entries earlier releases never rewrite."""
        self._store = store
        self._kind = kind
        self._project = project
        self._names_key = f"{project}/{kind}-names"

    def read(self, name: str) -> LedgerEntry | None:
        """Return a schedule's entry, or None if no beat has seen the schedule.

        Raises:
            CoordinationError: If the store is unavailable.
            ScheduleError: If the entry cannot be decoded.
        """
        ledger_entry = self.read_many([name]).get(name)
        if isinstance(ledger_entry, ScheduleError):
            raise ledger_entry
        return ledger_entry

    def read_many(self, names: Sequence[str]) -> dict[str, LedgerEntry | ScheduleError]:
        """Return the entries of up to 1,000 schedules. A declared one's damaged entry is returned as an error."""
        found = self._store.load_documents([self._store_key_for_schedule(name) for name in names])
        return {
            name: self._decode_ledger_entry(name, stored)
            for name, stored in zip(names, found, strict=True)
            if stored
        }

    def _decode_ledger_entry(self, name: str, found: VersionedValue) -> LedgerEntry | ScheduleError:
        try:
            return LedgerEntry(name, msgspec.json.decode(found.value, type=ScheduleState), found.version)
        except ValueError as error:
            if self._kind != "schedule":
                return LedgerEntry(name, _DAMAGED, found.version)
            return ScheduleError(
                "SCHED-003",
                f'the state of schedule "{name}" cannot be read: {error}.',
                at=self._store.redacted_url,
                fix="upgrade Celeriac here, or delete the document to restart the schedule from now",
            )

    def write(
        self, page: LedgerEntry, entry: ScheduleState, under: LeaseTerm | None = None
    ) -> LedgerEntry | None:
        """Store a schedule's new state. Return None if it has changed since it was read, or the lease was lost."""
        return self.write_many([(page, entry)], under)[0]

    def write_many(
        self,
        changes: Sequence[tuple[LedgerEntry, ScheduleState]],
        under: LeaseTerm | None = None,
        *,
        ttl: timedelta | None = None,
        together_with: Sequence[ConditionalWrite] = (),
    ) -> list[LedgerEntry | None]:
        """Replace up to 1,000 entries and other documents as `write` does. Only 4 MiB are atomic."""
        writes = [
            ConditionalWrite(
                self._store_key_for_schedule(page.name), page.version, msgspec.json.encode(entry)
            )
            for page, entry in changes
        ]
        written = []
        for request in split_into_requests([*writes, *together_with], lambda write: len(write.value)):
            written += self._store.compare_and_swap_many(request, ttl=ttl, under=under)
        return [
            LedgerEntry(ledger_entry.name, entry, version) if version else None
            for (ledger_entry, entry), version in zip(changes, written, strict=False)
        ]

    def all_names(self) -> list[str]:
        """Return the name of each entry, or its digest if it is long. This may read every key of the store."""
        prefix = self._store_key_for_schedule("")
        return sorted(key.removeprefix(prefix) for key in self._store.document_keys(prefix))

    def _read_names(self) -> tuple[list[str], int]:
        stored = self._store.load_document(self._names_key)
        if stored is None:
            return [], ABSENT
        return msgspec.json.decode(zlib.decompress(stored.value), type=list[str]), stored.version

    def disable_removed(self, in_code: Sequence[str], declared: Container[str], under: LeaseTerm) -> None:
        """Record the names of the schedules in the code, and disable the earlier ones that are no longer declared.

        As in Celery, a schedule that a later release adds again then starts from that release.
        """
        earlier, version = self._read_names()
        if earlier == in_code:
            return
        for name in earlier:
            page = None if name in declared else self.read_many([name]).get(name)
            if isinstance(page, LedgerEntry):
                self.write(page, page.entry.disabled(), under)
        value = zlib.compress(msgspec.json.encode(in_code))
        change = ConditionalWrite(self._names_key, version, value)
        self._store.compare_and_swap_many([change], under=under)

    def store_time(self) -> float:
        """Return the time by the store's clock, in epoch seconds."""
        return self._store.clock.now()

    def task_id(self, name: str, slot: float, rewound_from: float = 0.0) -> str:
        """Return the task id for an occurrence. Every beat computes the same id.

        An occurrence that a fast clock may have sent early gets another id, or it would be discarded as a duplicate.
        """
        suffix = f"\n{rewound_from:.3f}" if slot <= rewound_from else ""
        return str(uuid5(_TASK_ID_NAMESPACE, f"{self._project}\n{name}\n{slot:.3f}{suffix}"))

    def idempotency_key(self, name: str, slot: float, rewound_from: float = 0.0) -> str:
        """Return the idempotency key that lets the broker discard a duplicate of an occurrence's task."""
        return wire.SCHEDULE_ONCE + self.task_id(name, slot, rewound_from)

    def _store_key_for_schedule(self, name: str) -> str:
        key = f"{self._project}/{self._kind}/{name}"
        if len(key) <= _KEY_CHARACTERS_MAX:
            return key
        # Without a name, `add_periodic_task` uses the repr of the whole call, which can be long.
        return f"{self._project[:80]}/{self._kind}/{sha256(name.encode()).hexdigest()}"


def backfill_key(project: str, regular_task_id: str) -> str:
    """Return the key of the document that has the task id of an occurrence's latest backfill."""
    return f"{project}/backfill/{regular_task_id}"
