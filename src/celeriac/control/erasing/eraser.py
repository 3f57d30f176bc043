"""Erases tasks from one store after another. The records come last, so that a repetition finds the same tasks."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import closing
from typing import TYPE_CHECKING

import msgspec

from celeriac.backends.chords import ChordBackend
from celeriac.control import cancelling
from celeriac.control.acting import audited_action, describe_by_id_or_count
from celeriac.control.deadletters.service import OPEN, DeadLetterService
from celeriac.control.erasing.coordination import (
    delete_expired_rows,
    erase_key_documents,
    erase_task_documents,
)
from celeriac.control.erasing.finding import Targets, find_targets, in_chunks
from celeriac.control.history import key_headers
from celeriac.coordination import tables_exist
from celeriac.errors import AppError
from celeriac.flow import get_flow_control
from celeriac.flow.context import FlowContext
from celeriac.payloads import payload_store_of
from celeriac.payloads.results import reading_summaries
from celeriac.payloads.store import NOTE, Note, is_sole_owner
from celeriac.records import AuditLog, DeadLetterStore, LetterFilter, RunStore
from celeriac.steps.journals.administration import find_unfinished
from celeriac.units import format_count

if TYPE_CHECKING:
    from celery import Celery

    from celeriac.plan import Plan


class ErasureResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of an erasure, or what a dry run has found.

    Attributes:
        erased: The ids of the tasks whose data is deleted.
        cancelled: Those of them that were waiting, and will not run.
        unreached: One sentence for each task or store that may still have data.
    """

    erased: tuple[str, ...]
    cancelled: tuple[str, ...]
    unreached: tuple[str, ...]


def erase(
    plan: Plan, app: Celery, ids: Sequence[str] = (), *, key: object = None, dry_run: bool = False
) -> ErasureResult:
    """Delete the data of the tasks with these ids or this key. After an error, it is safe to repeat the call.

    Raises:
        AppError: Unless either ids or a key is given.
        CeleriacError: If a store is unavailable.
    """
    if bool(ids) == (key is not None):
        raise AppError(
            "APP-922", "an erasure needs either task ids or a key.", at="erase", fix="give one of them"
        )
    if dry_run:
        return _Erasure(plan, app, find_targets(plan, app, ids, key)).result()
    # The audit log must not keep the key that is being erased.
    about = describe_by_id_or_count(tuple(ids), "task") if ids else "the tasks of one key"
    with audited_action(plan, "erase", about) as entry:
        erasure = _Erasure(plan, app, find_targets(plan, app, ids, key))
        erasure.run(None if key is None else key_headers(key)[0])
        result = erasure.result()
        entry.outcome = f"erased {format_count(len(result.erased), 'task')}"
        if result.unreached:
            entry.outcome += ", and some data may remain"
        return result


class _Erasure:
    def __init__(self, plan: Plan, app: Celery, targets: Targets) -> None:
        self._plan = plan
        self._app = app
        self._targets = targets
        self._ids = set(targets.ids)
        self._unreached = list(targets.gaps)
        self._leave(targets.held, "is held by a worker")

    def result(self) -> ErasureResult:
        return ErasureResult(
            erased=tuple(sorted(self._ids)),
            cancelled=tuple(sorted(self._ids & self._targets.waiting)),
            unreached=tuple(dict.fromkeys(self._unreached)),
        )

    def run(self, key: str | None) -> None:
        self._cancel_waiting_tasks()
        self._discard_letters()
        if tables_exist(self._plan.coordination, self._plan.folder):
            with closing(FlowContext(self._plan)) as context:
                self._leave_awaited_children(context)
                erase_task_documents(context, self._ids)
                if key is not None:
                    erase_key_documents(context, key)
                delete_expired_rows(context)
        self._erase_results()
        self._erase_stored_values()
        self._erase_records(key)

    def _leave(self, task_ids: Collection[str], reason: str) -> None:
        for task_id in sorted(self._ids.intersection(task_ids)):
            self._ids.remove(task_id)
            self._unreached.append(f"Task {task_id} {reason}. Erase it again once it has ended.")

    def _cancel_waiting_tasks(self) -> None:
        for chunk in in_chunks(self._ids & self._targets.waiting):
            outcome = cancelling.cancel(self._plan, self._app, chunk, is_patient=True, follows=False)
            self._leave(outcome.compensating, "is running its on_cancel")
            self._leave(outcome.told, "was revoked, but its message has not been removed yet")
            self._unreached += outcome.unseen

    def _discard_letters(self) -> None:
        """Discard first, which releases the ordered keys and the tasks that are waiting for a replay."""
        with closing(DeadLetterService(self._plan, lambda: self._app)) as letters:
            for chunk in in_chunks(self._ids):
                unresolved = letters.matching(LetterFilter(task_ids=chunk, states=OPEN))
                letters.discard(letters.waiting_letter_ids_of_tasks(chunk))
                for letter in map(letters.find, unresolved):
                    if letter.state != "discarded":
                        self._leave([letter.task_id or ""], "is being replayed, or is running its on_cancel")

    def _leave_awaited_children(self, context: FlowContext) -> None:
        for chunk in in_chunks(self._ids & self._targets.parents.keys()):
            parents = {task_id: self._targets.parents[task_id] for task_id in chunk}
            unfinished = find_unfinished(context, list(set(parents.values()) - self._ids))
            for task_id, parent in parents.items():
                if parent in unfinished:
                    self._leave([task_id], f"belongs to task {parent}, which may need its result")

    def _erase_results(self) -> None:
        if not get_flow_control(self._app).context.has_result_backend:
            return
        backend = self._app.backend
        for task_id in self._ids:
            # Whoever is waiting for a cancelled task must still learn that it will not run.
            if task_id not in self._targets.waiting or self._app.conf.result_extended:
                backend.forget(task_id)
        if not isinstance(backend, ChordBackend):
            return
        for group_id in sorted(self._targets.groups):
            with reading_summaries():
                parts = backend.chords.read_finished_header_tasks(group_id)
            if any(part.task_id in self._ids for part in parts):
                self._unreached.append(
                    f"The chord of group {group_id} keeps the outcomes of its tasks until it finishes or expires."
                )

    def _erase_stored_values(self) -> None:
        store = payload_store_of(self._app)
        if store is None or not self._ids:
            return
        for note_name in [name for name, _ in store.objects.list() if name.endswith(NOTE)]:
            stored = store.objects.get(note_name)
            note = None if stored is None else msgspec.json.decode(stored.data, type=Note)
            if note is None or note.owner not in self._ids:
                continue
            name = note_name.removesuffix(NOTE)
            if note.kind == "call" and not is_sole_owner(note.owner, name):
                self._unreached.append(
                    f"Other tasks may share the large arguments of task {note.owner}. They are deleted after those."
                )
                continue
            store.objects.delete(name)
            store.objects.delete(note_name)

    def _erase_records(self, key: str | None) -> None:
        place = self._plan.state, self._plan.folder
        with closing(DeadLetterStore(*place)) as letters, closing(RunStore(*place)) as runs:
            for chunk in in_chunks(self._ids):
                letters.delete_resolved(chunk)
                runs.delete(chunk)
        if key is not None:
            with closing(AuditLog(*place)) as audit:
                audit.erase_key(key)
