"""The ends of ordered calls, as 0.6 records and reads them. Only `endings` uses this module.

0.6 does not know the note under a call's ticket. It looks for an end in the result backend, and in three other notes:

- under the task id, for a call that leaves neither SUCCESS nor REVOKED as its result;
- under the ticket and the call's name, after `Ignore`, because a replacement inherits the task id;
- under the ticket, for a discarded dead letter.

Its workers can run beside ours, and replace them in a rollback, so we write and read all of these too. A release that
need not run beside 0.6 can delete this module and the calls to it.
"""

from __future__ import annotations

from datetime import timedelta

from celery import states

from celeriac.coordination import ABSENT
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.messages import has_own_ticket, permit_ticket_of_task_id, ticket_of
from celeriac.message import TaskMessage

_KEEP_NOTES = timedelta(hours=2)
_ENDED_STATES = (states.SUCCESS, states.REVOKED)


def note_end(context: FlowContext, message: TaskMessage, state: str) -> None:
    """Record that a worker has ended a call with this state, unless its result shows that."""
    if state == states.IGNORED:
        for name in filter(None, (ticket_of(message), message.call)):
            _write_note(context, _ignored_key(context, name))
    elif not (state in _ENDED_STATES and _stores_result(context, message)):
        note_end_of_task_id(context, message.id)


def note_end_of_task_id(context: FlowContext, task_id: str) -> None:
    """Record that a call with this task id has ended."""
    _write_note(context, _task_id_key(context, task_id))


def note_discard(context: FlowContext, message: TaskMessage) -> None:
    """Record that a call's dead letter was discarded."""
    note_end_of_task_id(context, message.id)
    if has_own_ticket(message):
        _write_note(context, _discarded_key(context, ticket_of(message)))


def has_ended(context: FlowContext, task_id: str, name: str) -> bool:
    """Return whether the end of a call, or of another with its id, is recorded.

    Errors of the result backend propagate.

    Args:
        name: The call's name or its ticket.
    """
    keys = [_task_id_key(context, task_id), _ignored_key(context, name)]
    if any(note is not None for note in context.store.load_documents(keys)):
        return True
    return context.read_result_state(task_id) in _ENDED_STATES


def was_discarded(context: FlowContext, ticket: str) -> bool:
    """Return whether the dead letter with this ticket was discarded."""
    return context.store.load_document(_discarded_key(context, ticket)) is not None


def _stores_result(context: FlowContext, message: TaskMessage) -> bool:
    task = context.app.tasks.get(message.name)
    is_ignored = message.headers.get("ignore_result") or task is None or task.ignore_result
    return context.has_result_backend and not is_ignored


def _write_note(context: FlowContext, key: str) -> None:
    context.store.compare_and_swap(key, ABSENT, b"1", _KEEP_NOTES)


def _task_id_key(context: FlowContext, task_id: str) -> str:
    return context.names.document_key(f"ended:{short_sha256_digest(permit_ticket_of_task_id(task_id))}")


def _ignored_key(context: FlowContext, name: str) -> str:
    return context.names.document_key(f"ended:ignored:{short_sha256_digest(name)}")


def _discarded_key(context: FlowContext, ticket: str) -> str:
    return context.names.document_key(f"ended:discarded:{short_sha256_digest(ticket)}")
