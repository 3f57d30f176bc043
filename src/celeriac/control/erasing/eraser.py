"""Erases tasks from one store after another. The records come last, so that a repetition finds the same tasks."""

import time
from collections.abc import Collection, Sequence
from contextlib import closing

import msgspec
from celery.states import FAILURE, PROPAGATE_STATES, REVOKED
lazy from celery import Celery

from celeriac.backends.chords import ChordBackend
from celeriac.control import cancelling
from celeriac.control.acting import audited_action, describe_by_id_or_count
from celeriac.control.deadletters.service import OPEN, DeadLetterService
from celeriac.control.erasing.coordination import (
    delete_expired_rows,
    erase_claims,
    erase_key_documents,
    erase_rates,
    erase_task_documents,
)
from celeriac.control.erasing.finding import find_targets
from celeriac.control.erasing.targets import Targets, in_chunks
from celeriac.coordination import tables_exist
from celeriac.errors import AppError
from celeriac.flow.context import FlowContext
from celeriac.payloads import payload_store_of
from celeriac.payloads.results import reading_summaries
from celeriac.payloads.store import NOTE, Note, is_sole_owner
from celeriac.records import AuditLog, DeadLetterStore, LetterFilter, RunStore
from celeriac.redaction import shell_quote
from celeriac.runtime import System
from celeriac.schedule.sending import has_result_backend
from celeriac.steps.journals.administration import find_unfinished
from celeriac.units import format_count
lazy from celeriac.plan import Plan

#: The time in which a task's events reach the history. A worker and the recorder each gather them for a moment.
_RECORDING_DELAY_S = 2.0
_MAX_LISTED_IDS = 100


class ErasureResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of an erasure, or what a dry run has found.

    Attributes:
        erased: The ids of the tasks whose data is deleted.
        cancelled: Those of them that were waiting, and will not run.
        unreached: One sentence for each task or store that may still have data.
        unknown: The given ids that no store has, because they are mistyped, have expired or are already erased.
    """

    erased: tuple[str, ...]
    cancelled: tuple[str, ...]
    unreached: tuple[str, ...]
    unknown: tuple[str, ...] = ()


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
        targets = find_targets(plan, app, ids, key)
        erasure = _Erasure(plan, app, targets)
        erasure.run()
        if targets.is_recorder_running:
            time.sleep(_RECORDING_DELAY_S)
            erasure.run_for_late_tasks(find_targets(plan, app, ids, key, targets))
        result = erasure.result()
        entry.outcome = f"erased {format_count(len(result.erased), 'task')}"
        if result.unreached:
            entry.outcome += ", and some data may remain"
        return result


def _describe_unrecorded(targets: Targets) -> list[str]:
    ids = sorted(targets.unrecorded - targets.ids)
    if not ids:
        return []
    listed = " ".join(map(shell_quote, ids[:_MAX_LISTED_IDS]))
    rest = ", and repeat this erasure for the others" if len(ids) > _MAX_LISTED_IDS else ""
    return [
        f"The history has missed {format_count(len(ids), 'finished task')}, whose results may have this key. "
        f"Erase again once those have expired, or run `celeriac erase {listed}`{rest}."
    ]


class _Erasure:
    def __init__(self, plan: Plan, app: Celery, targets: Targets) -> None:
        self._plan = plan
        self._app = app
        self._targets = targets

    def result(self) -> ErasureResult:
        targets = self._targets
        left = (f"Task {task_id} {reason}" for task_id, reason in sorted(targets.left.items()))
        return ErasureResult(
            erased=tuple(sorted(targets.erasable() - targets.unknown)),
            cancelled=tuple(sorted(targets.erasable() & targets.waiting)),
            unreached=tuple(dict.fromkeys([*targets.gaps, *_describe_unrecorded(targets), *left])),
            unknown=tuple(sorted(targets.erasable() & targets.unknown)),
        )

    def run(self) -> None:
        keys = self._targets.keys
        self._cancel_waiting_tasks()
        self._discard_letters()
        self._erase_chords()
        if tables_exist(self._plan.coordination, self._plan.folder):
            with closing(FlowContext(self._plan)) as context:
                self._leave_awaited_children(context)
                erase_task_documents(context, self._targets.erasable())
                erase_claims(context, self._targets)
                if keys:
                    erase_key_documents(context, keys[0])
                    erase_rates(context, self._app, self._targets)
                delete_expired_rows(context)
        self._erase_results()
        self._erase_stored_values()
        self._erase_records()

    def run_for_late_tasks(self, late: Targets) -> None:
        """Erase what a second search has found, such as a task that had only just finished, and the late runs."""
        # Only the runs of the erased tasks can have returned. A cancelled task must keep the result that says so.
        late.ids -= self._targets.erasable()
        _Erasure(self._plan, self._app, late).run()
        self._targets.add_later_search(late)
        self._erase_records()

    def _leave(self, task_ids: Collection[str], reason: str) -> None:
        self._targets.leave(task_ids, f"{reason}. Erase it again once it has ended.")

    def _cancel_waiting_tasks(self) -> None:
        for chunk in in_chunks(self._targets.erasable() & self._targets.waiting):
            outcome = cancelling.cancel(self._plan, self._app, chunk, follows=False)
            self._leave(outcome.compensating, "is running its cleanup")
            self._leave(outcome.failed_cleanups, "has yet to finish its cleanup")
            self._leave(outcome.told, "was revoked, but its message has not been removed yet")
            self._targets.gaps += outcome.unseen
            self._targets.may_have_run |= len(outcome.withdrawn) < len(chunk)

    def _discard_letters(self) -> None:
        """Discard first, which releases the ordered keys and the tasks that are waiting for a replay."""
        with closing(DeadLetterService(System.loaded(self._plan, self._app))) as letters:
            for chunk in in_chunks(self._targets.erasable()):
                unresolved = letters.matching(LetterFilter(task_ids=chunk, states=OPEN))
                letters.discard(letters.waiting_letter_ids_of_tasks(chunk))
                for letter in map(letters.find, unresolved):
                    if letter.state != "discarded":
                        self._leave([letter.task_id or ""], "is being replayed, or is running its cleanup")
            # Without a recorder, the broker still has the letters. This deletes the resolved ones from it.
            letters.record_queued_letters()

    def _erase_chords(self) -> None:
        """Delete the outcomes in the chords that can never complete, and leave the tasks whose outcomes are needed."""
        backend = self._app.backend
        if not isinstance(backend, ChordBackend):
            return
        targets = self._targets
        ids = targets.erasable()
        own = targets.with_later_steps(ids)
        for group_id in set[str]().union(*(targets.groups[task_id] for task_id in ids)):
            with reading_summaries():
                parts = backend.chords.read_finished_header_tasks(group_id)
            own_parts = [part for part in parts if part.task_id in own]
            if any(part.failed for part in own_parts) and backend.chords.read_progress(group_id) is None:
                backend.chords.mark_fired(group_id)
            elif own_parts:
                targets.leave(
                    [task_id for task_id in ids if group_id in targets.groups[task_id]],
                    f"has its outcome in the chord of group {group_id}. "
                    "Erase it again once that chord has completed or expired.",
                )

    def _leave_awaited_children(self, context: FlowContext) -> None:
        ids = self._targets.erasable()
        for chunk in in_chunks(ids & self._targets.parents.keys()):
            parents = {task_id: self._targets.parents[task_id] for task_id in chunk}
            unfinished = find_unfinished(context, list(set(parents.values()) - ids))
            for task_id, parent in parents.items():
                if parent in unfinished:
                    self._leave([task_id], f"belongs to task {parent}, which may need its result")

    def _erase_results(self) -> None:
        if not has_result_backend(self._app):
            return
        backend = self._app.backend
        ids = self._targets.erasable()
        cancelled = ids & self._targets.waiting
        failed = {task_id for task_id in ids if backend.get_state(task_id) in PROPAGATE_STATES}
        # The steps that have not run have a copy of the error, and with `result_extended` their arguments.
        for task_id in (self._targets.with_later_steps(failed | cancelled) - ids) | cancelled:
            state = backend.get_state(task_id)
            if state == FAILURE or (state == REVOKED and self._app.conf.result_extended):
                backend.forget(task_id)
                # A caller that is waiting for the task must still learn that it will not run.
                backend.mark_as_revoked(task_id, "erased")
        for task_id in ids - cancelled:
            backend.forget(task_id)

    def _erase_stored_values(self) -> None:
        store = payload_store_of(self._app)
        ids = self._targets.erasable()
        if store is None or not ids:
            return
        for note_name in [name for name, _ in store.objects.list() if name.endswith(NOTE)]:
            stored = store.objects.get(note_name)
            note = None if stored is None else msgspec.json.decode(stored.data, type=Note)
            if note is None or note.owner not in ids:
                continue
            name = note_name.removesuffix(NOTE)
            if note.kind == "call" and not is_sole_owner(note.owner, name):
                self._targets.gaps.append(
                    f"Other tasks may share the large arguments of task {note.owner}. They are deleted after those."
                )
                continue
            store.objects.delete(name)
            store.objects.delete(note_name)

    def _erase_records(self) -> None:
        place = self._plan.state, self._plan.folder
        with closing(DeadLetterStore(*place)) as letters, closing(RunStore(*place)) as runs:
            for chunk in in_chunks(self._targets.erasable()):
                letters.delete_resolved(chunk)
                runs.delete(chunk)
        if self._targets.keys:
            with closing(AuditLog(*place)) as audit:
                audit.erase_key(self._targets.keys[0])
