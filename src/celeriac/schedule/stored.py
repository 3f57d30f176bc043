"""The schedules that were created at run time, in the coordination store.

A schedule's definition is part of its ledger entry, so an edit or a deletion makes beat's next pick fail. An index
lists the names in 256 shards, each with the revision of its last edit, and one small document has the revision of each
shard. Beat polls only that document. Writers take a lock, and change the entry and the index in one atomic request.
"""

import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from hashlib import sha256
from itertools import batched, islice
from typing import Annotated
from uuid import uuid4
from zlib import crc32

import msgspec
from msgspec.structs import replace

from celeriac.coordination import ABSENT, ConditionalWrite, Coordination, LeaseTerm, VersionedValue
from celeriac.coordination.document_reader import schedule_index_key
from celeriac.coordination.documents import overwrite_document
from celeriac.errors import CoordinationError, CoordinationUnavailable, ScheduleError
from celeriac.events import emit
from celeriac.schedule.dispatch import DISPATCH_BATCH_SIZE, MAX_QUEUED_OCCURRENCES
from celeriac.schedule.ledger import OFF, LedgerEntry, ScheduleLedger, ScheduleState
from celeriac.schedule.skips import future_skips, remove_skips, restore_skips
from celeriac.schedule.slots import DeclaredSchedule, occurrences_after
from celeriac.system.backoff import Backoff
from celeriac.system.clock import Clock

_SHARDS = 256
_POLL_INTERVAL_S = 1.0
#: A writer that dies with the lock delays the others by its TTL.
_LOCK_TTL, _LOCK_TIMEOUT_S = timedelta(seconds=5), 30.0
#: The store deletes a document by letting it expire.
_AT_ONCE = timedelta(milliseconds=1)
_DELETED = ScheduleState(text=OFF, settled=0.0)
#: How long a deletion also applies to a copy of the schedule that `celeriac move` brings from another store.
_KEEP_DELETIONS = timedelta(days=7)
_MAX_WRITE_ATTEMPTS = 50
_Revisions = Annotated[list[int], msgspec.Meta(min_length=_SHARDS, max_length=_SHARDS)]
#: Returns the new state for the current one, which is None for a new schedule. Returning None changes nothing.
Edit = Callable[[ScheduleState | None], ScheduleState | None]


class StoredSchedules:
    """Lists, writes and deletes one project's stored schedules. Methods raise `CoordinationError` on failure."""

    def __init__(self, store: Coordination, project: str) -> None:
        self._store = store
        self._index = schedule_index_key(project)
        self._watchlist = f"{project}/schedule-watchlist"
        self._deletion_prefix = f"{project[:80]}/schedule-deleted/"
        self.ledger = ScheduleLedger(store, project, kind="stored-schedule")

    def revisions(self) -> list[int]:
        """Return the revision of each shard. All are 0 until the first schedule is stored."""
        found = self._store.load_document(self._index)
        return self._revisions_in(found) if found else [0] * _SHARDS

    def _revisions_in(self, head: VersionedValue | None) -> list[int]:
        """Decode the revisions. If their document is damaged or was evicted, derive them from the shards."""
        revisions = head and decode_unless_damaged(self._index, head.value, _Revisions)
        return revisions or [
            max(shard.values(), default=0) for shard, _ in self._load_shards(range(_SHARDS)).values()
        ]

    def names(self) -> list[str]:
        """Return the names of all schedules, sorted."""
        return sorted(self.changed_names([0] * _SHARDS, self.revisions()))

    def watched_names(self, sample_size: int) -> list[str]:
        """Return the names on beat's watchlist and, because no beat may have run yet, a sample of the others."""
        found, sample = self._store.load_document(self._watchlist), list[str]()
        numbers = [number for number, revision in enumerate(self.revisions()) if revision]
        while numbers and len(sample) < sample_size:
            shards, numbers = self._load_shards(numbers[:sample_size]), numbers[sample_size:]
            sample += (name for shard, _ in shards.values() for name in shard)
        watched = found and decode_unless_damaged(self._watchlist, found.value, list[str])
        return sorted({*sample[:sample_size], *(watched or ())})

    def write_watchlist(self, names: Sequence[str], term: LeaseTerm) -> bool:
        """Replace the watchlist. Return False if the term has ended."""
        found, value = self._store.load_document(self._watchlist), msgspec.json.encode(names)
        if found and found.value == value:
            return True
        write = ConditionalWrite(self._watchlist, found.version if found else ABSENT, value)
        return all(self._store.compare_and_swap_many([write], under=term))

    def changed_names(self, before: Sequence[int], after: Sequence[int]) -> list[str]:
        """Return the schedules that were created or edited between two results of `revisions`."""
        numbers = [number for number in range(_SHARDS) if before[number] != after[number]]
        return [
            name
            for number, (shard, _) in self._load_shards(numbers).items()
            for name, revision in shard.items()
            # A store that was restored from a backup can have an older revision.
            if revision > before[number] or after[number] < before[number]
        ]

    def read(self, names: Sequence[str]) -> Iterator[LedgerEntry]:
        """Yield the entries of those schedules that exist. A damaged one has a definition that cannot be read."""
        names = list(filter(is_valid_name, names))
        for chunk in batched(names, DISPATCH_BATCH_SIZE):
            for page in self.ledger.read_many(chunk).values():
                if isinstance(page, LedgerEntry) and page.entry.definition is not None:
                    yield page

    def write(self, edits: Mapping[str, Edit]) -> None:
        """Create or change up to 500 schedules. An edit is applied again if beat has changed the entry meanwhile.

        An unchanged schedule is listed again too, which repairs an index that has lost it and makes beat read it.
        """
        remaining = dict(edits)
        for _ in range(_MAX_WRITE_ATTEMPTS):
            with self.lock() as lock:
                pages, changes, names = self.ledger.read_many(list(remaining)), [], []
                for name, edit in remaining.items():
                    page = pages.get(name) or LedgerEntry(name, _DELETED, ABSENT)
                    assert isinstance(page, LedgerEntry)
                    if (entry := edit(page.entry if page.entry.definition else None)) is not None:
                        changes.append((page, entry))
                    if (entry or page.entry).definition is not None:
                        names.append(name)
                if not names:
                    return
                index = self._index_writes(names, is_listed=True)
                written = self.ledger.write_many(changes, lock, together_with=index)
            failed = (page.name for (page, _), done in zip(changes, written, strict=True) if done is None)
            if not (remaining := {name: edits[name] for name in failed}):
                return
        raise conflict_error(next(iter(remaining)))

    def delete(self, pages: Sequence[LedgerEntry]) -> list[str]:
        """Delete up to 500 schedules, except those that have changed since they were read. Return the deleted names."""
        with self.lock() as lock:
            written = self.ledger.write_many([(page, _DELETED) for page in pages], lock, ttl=_AT_ONCE)
            deleted = [page.name for page in written if page is not None]
            # If this is interrupted, the index has a name without an entry, which readers ignore.
            self._store.compare_and_swap_many(self._index_writes(deleted, is_listed=False), under=lock)
        return deleted

    def record_deletion(self, name: str, at: float) -> None:
        """Record that the application has deleted a schedule, which may still be in a former store."""
        self._write_deletion(self._deletion_key(name), at)

    def move_to(self, target: StoredSchedules) -> list[str]:
        """Move all schedules to another store, and return their names. After an interruption, call it again.

        A schedule that was deleted in either store since it was last set ends up in neither.
        """
        self._move_deletions(target)
        names, moved = self.names(), list[str]()
        for batch in batched(names, DISPATCH_BATCH_SIZE):
            for attempt in Backoff(0.05, 0.5).attempts(_MAX_WRITE_ATTEMPTS):
                if not (pages := list(self.read(batch))):
                    break
                # Stop the old beat first, but give it two seconds to record what it is sending.
                idle = [page for page in pages if page.entry.picked is None or attempt >= 7]
                marked = self.ledger.write_many(
                    [(page, replace(page.entry, is_moving=True)) for page in idle]
                )
                stopped = [page for page in marked if page is not None]
                deleted = {page.name for page in target._select_deleted(stopped)}
                arriving = [page for page in stopped if page.name not in deleted]
                target.write({page.name: _arrival_of(page.entry) for page in arriving})
                # A deletion during that write has found nothing to delete.
                target._apply_deletions([page.name for page in arriving])
                moved += [name for name in self.delete(stopped) if name not in deleted]
            else:
                raise conflict_error(batch[0])
        return moved

    def _move_deletions(self, target: StoredSchedules) -> None:
        keys = self._store.document_keys(self._deletion_prefix)
        if not keys:
            return
        for batch in batched(keys, DISPATCH_BATCH_SIZE):
            known = target._read_deletions(batch)
            for key, at in self._read_deletions(batch).items():
                if at > known.get(key, 0.0):
                    target._write_deletion(key, at)
        names = target.names()
        for chunk in batched(names, DISPATCH_BATCH_SIZE):
            target._apply_deletions(chunk)

    def _apply_deletions(self, names: Sequence[str]) -> None:
        for _ in range(_MAX_WRITE_ATTEMPTS):
            if not (pages := self._select_deleted(list(self.read(names)))):
                return
            self.delete(pages)
        raise conflict_error(pages[0].name)

    def _select_deleted(self, pages: Sequence[LedgerEntry]) -> list[LedgerEntry]:
        """Return the entries that were set before a deletion that this store has recorded."""
        keys = [self._deletion_key(page.name) for page in pages]
        deletions = self._read_deletions(keys)
        return [
            page
            for page, key in zip(pages, keys, strict=True)
            if page.entry.definition and page.entry.definition.set_at < deletions.get(key, 0.0)
        ]

    def _read_deletions(self, keys: Sequence[str]) -> dict[str, float]:
        """Return the time of each recorded deletion."""
        if not keys:
            return {}
        return {
            key: decode_unless_damaged(key, found.value, float) or 0.0
            for key, found in zip(keys, self._store.load_documents(keys), strict=True)
            if found is not None
        }

    def _write_deletion(self, key: str, at: float) -> None:
        overwrite_document(self._store, key, msgspec.json.encode(at), _KEEP_DELETIONS)

    def _deletion_key(self, name: str) -> str:
        # The name can identify a customer, so it is not kept.
        return self._deletion_prefix + sha256(name.encode()).hexdigest()

    def _load_shards(self, numbers: Sequence[int]) -> dict[int, tuple[dict[str, int], int]]:
        """Return the content and the version of shards, by number."""
        keys = [f"{self._index}/{number}" for number in numbers]
        documents, shards = self._store.load_documents(keys) if keys else [], {}
        for number, key, found in zip(numbers, keys, documents, strict=True):
            value, version = found or (b"{}", ABSENT)
            shards[number] = decode_unless_damaged(key, value, dict[str, int]) or {}, version
        return shards

    def _index_writes(self, names: Sequence[str], *, is_listed: bool) -> list[ConditionalWrite]:
        numbers = {name: crc32(name.encode()) % _SHARDS for name in names}
        shards, head = self._load_shards(list(set(numbers.values()))), self._store.load_document(self._index)
        revisions = self._revisions_in(head)
        for name, number in numbers.items():
            if is_listed:
                shards[number][0][name] = revisions[number] = revisions[number] + 1
            else:
                shards[number][0].pop(name, None)
        writes = [
            ConditionalWrite(f"{self._index}/{number}", version, msgspec.json.encode(shard))
            for number, (shard, version) in shards.items()
        ]
        version = head.version if head else ABSENT
        return [*writes, ConditionalWrite(self._index, version, msgspec.json.encode(revisions))]

    @contextmanager
    def lock(self, suffix: str = "") -> Iterator[LeaseTerm]:
        """Hold the writers' lock or, with a suffix, another one."""
        holder, give_up_at = uuid4().hex, time.monotonic() + _LOCK_TIMEOUT_S
        while (term := self._store.acquire(self._index + suffix, holder, _LOCK_TTL)) is None:
            if time.monotonic() > give_up_at:
                raise conflict_error("index")
            time.sleep(random.uniform(0.002, 0.05))  # noqa: S311 - only spreads the writers
        try:
            yield term
        finally:
            with suppress(CoordinationUnavailable):  # The lock expires instead.
                self._store.release(term)


def is_valid_name(name: object) -> bool:
    """Return whether a stored schedule can have this name."""
    return isinstance(name, str) and name.isprintable() and name == name.strip() and 0 < len(name) <= 200


def decode_unless_damaged[T](key: str, value: bytes, kind: type[T]) -> T | None:
    """Decode a document that saving schedules can rebuild. A damaged one is logged, and counts as lost."""
    try:
        return msgspec.json.decode(value, type=kind)
    except ValueError:
        problem = f"the coordination store's document {key} is damaged: save the stored schedules again"
        emit("schedule", "schedule.unsent", error=problem)
        return None


def conflict_error(name: str) -> ScheduleError:
    """Return the error for a schedule that could not be written because of other writers."""
    return ScheduleError(
        "SCHED-006", f'schedule "{name}" is being changed by other processes.', fix="try again"
    )


def _arrival_of(moved: ScheduleState) -> Edit:
    def keep_newest(present: ScheduleState | None) -> ScheduleState | None:
        if present is None:
            return replace(moved, is_moving=False)
        assert present.definition is not None and moved.definition is not None
        # The application has set the schedule in both stores, or an earlier move was interrupted.
        newest = moved if moved.definition.set_at > present.definition.set_at else present
        return replace(newest, is_moving=False, settled=max(moved.settled, present.settled))

    return keep_newest


def retime_entry(
    entry: ScheduleState, old: DeclaredSchedule, new: DeclaredSchedule, now: float, deadline_s: float
) -> ScheduleState:
    """Return an entry for a schedule's new times, which count from now.

    Occurrences of the old times that have passed, and that beat could still send in time, are queued.
    """
    assert new.slots is not None
    is_same = entry.text == new.slots.text
    if is_same and old.offset_s == new.offset_s:
        return entry
    skips = future_skips(entry, now - old.offset_s)
    entry = remove_skips(entry, now - old.offset_s)
    is_paused = entry.paused_at is not None and (entry.paused_until is None or now < entry.paused_until)
    pause_end = (entry.paused_until or 0.0) - old.offset_s
    since = max(entry.settled, entry.picked or 0.0, pause_end, now - old.offset_s - deadline_s)
    upcoming = islice(occurrences_after(None if is_paused else old.slots, since), MAX_QUEUED_OCCURRENCES)
    waiting = (*entry.waiting, *(at for at in upcoming if at <= now and at not in (*skips, *entry.skips)))
    # A beat whose clock is ahead may have passed `now`.
    reached = entry.settled if is_same else entry.last_slot or 0.0
    settled = max(now, reached, entry.picked or 0.0, *waiting)
    retimed = replace(entry, text=new.slots.text, waiting=waiting, settled=settled)
    return restore_skips(retimed, [skip for skip in skips if skip > now], new.slots, now)


class StoredScheduleReader:
    """Tells a leading beat which stored schedules to look at: first all of them, and then those that were edited."""

    #: A read lists only changes. The dispatcher notices a deletion when the schedule is next due.
    was_last_read_complete = False

    def __init__(self, schedules: StoredSchedules, clock: Clock) -> None:
        self._schedules = schedules
        self._clock = clock
        self._seen = self._latest = [0] * _SHARDS
        self._next_poll_at = 0.0

    def may_have_changed_since_last_read(self) -> bool:
        """Return whether a schedule was created or edited. Asks the store at most once a second."""
        if self._clock.steady() < self._next_poll_at:
            return False
        self._next_poll_at = self._clock.steady() + _POLL_INTERVAL_S
        with logging_store_errors():
            self._latest = self._schedules.revisions()
        return self._latest != self._seen

    def read(self) -> Iterator[DeclaredSchedule]:
        """Yield a placeholder for each changed schedule. The dispatcher reads its definition from the ledger."""
        names: list[str] = []
        with logging_store_errors():
            names = self._schedules.changed_names(self._seen, self._latest)
            self._seen = self._latest
        empty: dict[str, object] = {}
        yield from (DeclaredSchedule(name, "", None, "stored", (), empty, empty) for name in names)


@contextmanager
def logging_store_errors() -> Iterator[None]:
    """Log a failure of the coordination store instead of raising it."""
    try:
        yield
    except CoordinationError as error:
        emit("schedule", "schedule.store_unavailable", error=error.message)
