"""The janitor's chore that deletes stored values once nothing needs them.

Deleting too early loses a task, so age alone deletes nothing. Either a worker has reported the end of the value's task,
or two searches have not found its owner in the very store that the value's note names. A store that does not answer
keeps every value that it may need.
"""

import time
from collections.abc import Iterator
from contextlib import closing
from enum import Enum
from itertools import chain
from typing import Any
from uuid import uuid4

import msgspec
from celery import states
from msgspec.structs import replace
lazy from celery import Celery

from celeriac.app.pending_stores.registry import PendingTasks
from celeriac.coordination.documents import overwrite_document
from celeriac.flow import get_flow_control
from celeriac.flow.context import FlowContext
from celeriac.message import TaskMessage
from celeriac.payloads.objects import DRAFT
from celeriac.payloads.results import reading_summaries
from celeriac.payloads.store import NOTE, Note, PayloadStore, is_sole_owner
from celeriac.records import DeadLetterStore, LetterFilter
from celeriac.runtime import configured_plan
from celeriac.steps.journals.documents import JournalStore
from celeriac.transports.admin import DELAYED

#: When tasks last began to leave this deployment. With a `Note.deployment`, `_MOVED_FROM` is when all of that one's had
#: left for this one, and `_MOVED_TO` is when that one, which may share this coordination store, was the target.
_MOVED_AT, _MOVED_FROM, _MOVED_TO = "payloads-moved-at", "payloads-moved-from:", "payloads-moved-to:"
_ANY_CALL = Note("call", "")


class _Owner(Enum):
    FOUND = "it may need the value"
    UNKNOWN = "no search was made, or none can be complete"
    ENDED = "it is known to have ended"
    GONE = "the only store that could hold it does not"
    LOST = "no store has it, but another host's spool or an open transaction may"


def record_departure(source: FlowContext, target: PayloadStore, started_at: float) -> None:
    """Record that tasks are leaving a deployment, whose sweeps must not take them for lost."""
    _write_time(source, _MOVED_AT, started_at)
    _write_time(source, _MOVED_TO + target.deployment(_ANY_CALL), started_at)


def record_arrival(source: PayloadStore, target: FlowContext, started_at: float) -> None:
    """Record that a move has left nothing behind, so that the target answers for the values that are older."""
    for note in (_ANY_CALL, Note("step", "")):
        _write_time(target, _MOVED_FROM + source.deployment(note), started_at)


def _write_time(context: FlowContext, name: str, at: float) -> None:
    overwrite_document(context.store, context.names.prefix + name, repr(at).encode())


class PayloadSweeper:
    """Sweeps the payload store of an app. Use it from one thread at a time."""

    def __init__(self, app: Celery, store: PayloadStore) -> None:
        self._app: Any = app
        self._store, self._id = store, uuid4().hex
        self._plan, self._context = configured_plan(app), get_flow_control(app).context
        self._grace_s = store.settings.grace.total_seconds()
        self._between_searches_s = store.settings.lost_after.total_seconds() / 2
        self._sweep: Iterator[str] | None = None

    def advance(self) -> bool:
        """Examine one object, and return whether more remain. One process starts a sweep in each grace period."""
        if self._sweep is None:
            # A process that has not mounted the directory sees nothing, and must not take the turn of one that has.
            key = f"{self._context.names.prefix}payload-sweep"
            is_empty = next(self._store.objects.list(), None) is None
            if is_empty or not self._context.store.acquire(key, self._id, self._store.settings.grace):
                return False
        sweep, self._sweep = self._sweep or self.sweep(), None
        if next(sweep, None) is not None:
            self._sweep = sweep
        return self._sweep is not None

    def sweep(self) -> Iterator[str]:
        """Examine every object, and yield its name. The first error is raised after the others have had their turn."""
        listing, failure = self._store.objects.list(), None
        if (first := next(listing, None)) is None:
            return
        now = self._read_store_clock()
        with (
            PendingTasks.of(self._app) as self._pending,
            closing(DeadLetterStore(self._plan.state, self._plan.folder)) as self._letters,
        ):
            for name, written_at in chain([first], listing):
                try:
                    if name.endswith(NOTE) and now - written_at >= self._grace_s:
                        self._examine(name.removesuffix(NOTE), now)
                    elif name.endswith(DRAFT) and now - written_at >= self._between_searches_s:
                        self._store.objects.delete(name)
                except Exception as error:
                    failure = failure or error
                yield name
        if failure is not None:
            raise failure

    def _read_store_clock(self) -> float:
        objects, name = self._store.objects, self._id + DRAFT
        objects.put(name, b"")
        probe = objects.get(name)
        objects.delete(name)
        return 0.0 if probe is None else probe.written_at

    def _examine(self, name: str, now: float) -> None:
        objects = self._store.objects
        stored = objects.get(name + NOTE)
        if stored is None:
            return
        age_s = now - stored.written_at
        if age_s < self._grace_s:
            return
        note = msgspec.json.decode(stored.data, type=Note)
        # If this sweep finds the owner of another store's value, it takes the value over.
        is_search_due = age_s >= self._between_searches_s
        is_foreign = note.deployment != self._store.deployment(note)
        owner = self._find_owner(name, note, may_search=is_search_due or is_foreign)
        is_movable = note.kind in ("call", "step")
        written_at = time.time() - age_s
        is_inherited = (
            is_foreign and is_movable and self._read_time(_MOVED_FROM + note.deployment) > written_at
        )
        if owner is _Owner.GONE and is_foreign and not is_movable:
            owner = _Owner.LOST
        if owner is _Owner.LOST and not is_inherited:
            # A note of release 0.3 names no store, so that any may conclude that its owner is lost.
            is_elsewhere = is_foreign and "@" in note.deployment
            if is_elsewhere or (is_movable and self._has_moved_since(written_at - self._grace_s)):
                owner = _Owner.UNKNOWN

        is_found = owner is _Owner.FOUND
        is_undecided = owner is _Owner.UNKNOWN or (owner is _Owner.LOST and not is_search_due)
        is_note_stale = note.is_missed or is_search_due or is_foreign
        if is_undecided:
            return
        if is_found and not is_note_stale:
            return
        if objects.get(name + NOTE) != stored:
            return  # A worker has used the value during the search.

        is_missed_again = note.is_missed and not is_found
        if owner is _Owner.ENDED or is_missed_again:
            objects.delete(name)
            objects.delete(name + NOTE)
        else:
            deployment = "" if is_found or is_inherited else note.deployment
            self._store.write_note(name, replace(note, is_missed=not is_found, deployment=deployment))

    def _has_moved_since(self, since: float) -> bool:
        moved_at = self._read_time(_MOVED_AT)
        return moved_at > since and moved_at != self._read_time(_MOVED_TO + self._store.deployment(_ANY_CALL))

    def _read_time(self, name: str) -> float:
        found = self._context.store.load_document(self._context.names.prefix + name)
        return 0.0 if found is None else float(found.value)

    def _find_owner(self, name: str, note: Note, *, may_search: bool) -> _Owner:
        if note.deployment.partition("@")[0] != self._store.deployment(note).partition("@")[0]:
            return _Owner.UNKNOWN
        if note.kind == "call":
            return self._find_call(name, note, may_search=may_search)
        if note.kind == "step":
            heads = (slot.head for slot in JournalStore(self._context).slots(note.owner))
            if head := next((head for head in heads if head and head.id == note.place), None):
                # The head of a cancelled task is only a marker, without entries.
                return _Owner.GONE if head.state == "cancelled" else _Owner.FOUND
            # Otherwise, `celeriac move` may have taken the journal to another store.
            has_ended = self._context.read_result_state(note.owner) in (states.SUCCESS, states.REVOKED)
            return _Owner.GONE if has_ended else _Owner.LOST
        with reading_summaries() as referenced:
            if note.kind == "result":
                self._app.backend.get_task_meta(note.owner, cache=False)
            else:
                self._app.backend.chords.read_finished_header_tasks(note.owner)
        return _Owner.FOUND if name in referenced else _Owner.GONE

    def _find_call(self, name: str, note: Note, *, may_search: bool) -> _Owner:
        letters = self._letters.get_all(self._letters.ids(LetterFilter(task_id=note.owner))).values()
        own = [letter for letter in letters if _refers_to(letter.headers, name)]
        edited = [letter for letter in letters if _refers_to((letter.original or {}).get("headers"), name)]
        if any(letter.state in ("waiting", "replaying") for letter in own + edited):
            return _Owner.FOUND
        # An edited letter has its own copy, unless release 0.3 has changed only its task.
        last = max(own + edited, key=lambda letter: letter.generation, default=None)
        is_released = last is not None and (last.state == "discarded" or last not in own)
        if note.state == "ended" or (is_released and is_sole_owner(note.owner, name)):
            return _Owner.ENDED
        # The letter may be in the records of another host, unless it can have been pruned between two sweeps.
        keep = self._plan.letters.keep
        is_unrecorded = (
            note.state == "dead" and not last and (keep is None or keep > 2 * self._store.settings.grace)
        )
        if is_unrecorded or not may_search:
            return _Owner.UNKNOWN
        # A replay may have gone to any queue.
        return self._find_pending(note.owner, "" if own else note.place)

    def _find_pending(self, task_id: str, queue: str) -> _Owner:
        lookup, broker = self._pending.find(task_id), self._pending.broker
        if lookup.task is not None:
            return _Owner.FOUND
        if not all(gap.is_unsupported and gap.store == broker.name for gap in lookup.gaps):
            return _Owner.UNKNOWN
        letters_queue = self._plan.letters.queue
        if not lookup.gaps:
            return _Owner.LOST if broker.admin.find(task_id, letters_queue) is None else _Owner.UNKNOWN
        # Where a message cannot be searched for, only an empty queue shows that it is absent.
        queues = broker.admin.queues([letters_queue])
        queues += [state for state in broker.admin.queues() if not queue or state.name == DELAYED]
        queues += broker.admin.queues([queue]) if queue else []
        is_empty = not any(state.ready or state.delayed or state.unacked for state in queues)
        return _Owner.LOST if is_empty else _Owner.UNKNOWN


def _refers_to(headers: dict[str, object] | None, name: str) -> bool:
    return (TaskMessage(headers=headers or {}).payload_reference or "").startswith(name)
