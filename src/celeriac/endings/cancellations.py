"""`Cancellations`, through which other packages use the documents and the journals of cancelled calls."""

from collections.abc import Iterable, Sequence
from typing import override

from celeriac.endings import documents, ending, equal_calls, journals
from celeriac.flow import get_flow_control
from celeriac.flow.cancelling import Canceller, Mark, OlderCalls
from celeriac.flow.context import FlowContext
from celeriac.message import TaskMessage
from celeriac.message.canvas import marker_of


class Cancellations(Canceller):
    """The cancellations of one plan. Unless noted otherwise, an outage raises `CoordinationError`."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context

    # -- messages

    @override
    def is_revoked(self, message: TaskMessage) -> bool:
        return documents.has_stored_revocation(self._context, message)

    def is_canvas_revoked(self, message: TaskMessage, canvas_id: str) -> bool:
        """Return whether one of a message's canvases has been revoked. During an outage, assume that it has not."""
        return documents.has_stored_revocation(self._context, message, canvas_id)

    def is_revoked_since(self, name: str, since: float) -> bool:
        """Return whether a task id or a marker was revoked after a time. During an outage, assume that it was not."""
        return documents.is_revoked_since(self._context, name, since)

    def has_outlived_revocation(self, task_id: str, message: TaskMessage) -> bool:
        """Return whether a call was sent after the last revocation of its id. During an outage, assume that it was."""
        return documents.has_outlived_revocation(self._context, task_id, message)

    @override
    def read_revocation_time(self, task_id: str) -> int | None:
        return documents.read_revocation_time(self._context, task_id)

    def revoke_expired(self, task_id: str) -> None:
        """Keep an expired task from starting if its message is delivered again."""
        documents.store_revocations(self._context, [task_id])

    def revoke_canvases(self, canvas_ids: Sequence[str]) -> list[str]:
        """Keep the tasks of these canvases from starting, and return the markers that the workers must be sent."""
        markers = list(map(marker_of, canvas_ids))
        documents.store_revocations(self._context, markers)
        return markers

    def end_copies(self, messages: Sequence[TaskMessage], how: documents.Ending) -> None:
        """Keep every other copy of these messages from starting."""
        documents.store_endings(self._context, messages, how)

    def read_ending(self, message: TaskMessage) -> documents.Ending | None:
        """Return how a message's call has ended, if it is a late copy. During an outage, assume that it is not."""
        return documents.read_ending(self._context, message)

    # -- dead letters

    def hold_back_replays(self, names: Sequence[str]) -> None:
        """Keep the dead letters of these task ids or markers from being replayed, even if they are not recorded yet."""
        documents.store_cancellations(self._context, names)

    def read_cancellation_times(self, names: Sequence[str]) -> dict[str, float]:
        """Return when each of these task ids or markers was cancelled, if its dead letters are held back."""
        return documents.read_cancellations(self._context, names)

    def find_journals_of_letters(self, letters: Sequence[TaskMessage]) -> list[journals.Journal | None]:
        """Return the journal that each dead letter keeps, or None."""
        return journals.find_journals_of_letters(self._context, letters)

    # -- cleanups

    @override
    def find_owed_cleanups(self, task_ids: Sequence[str]) -> list[str]:
        found = journals.find_journals(self._context, task_ids)
        return journals.ids_of(journal for journal in found if journal.head.owes_cleanup)

    def search_owed_cleanups(self, task_ids: Iterable[str]) -> list[str]:
        """Like `find_owed_cleanups`, for very many tasks. They are not iterated if no task has a journal."""
        return self.find_owed_cleanups(journals.select_with_journal(self._context, task_ids))

    def find_failed_cleanups(self, task_ids: Sequence[str]) -> list[str]:
        """Return the tasks whose cleanups have failed. Cancelling them again must not repeat those."""
        found = journals.find_journals(self._context, task_ids)
        return journals.ids_of(journal for journal in found if journal.head.has_failed_cleanup)

    def is_cleaning_up(self, message: TaskMessage) -> bool:
        """Return whether the call of a message has been cancelled, and its cleanup has not finished."""
        journal = journals.find_journal_of_delivery(get_flow_control(self._context.app), message)
        return journal is not None and journal.head.owes_cleanup and journal.head.is_cancelling

    # -- equal calls

    @override
    def read_mark(self, task_id: str) -> Mark | None:
        return documents.read_mark(self._context, task_id)

    @override
    def read_request_time(self, task_id: str) -> float | None:
        request = documents.read_request(self._context, task_id)
        return None if request is None else request.at

    @override
    def end_older_calls(self, calls: OlderCalls) -> None:
        equal_calls.end_older_calls(get_flow_control(self._context.app), calls)

    # -- children

    @override
    def end_children(self, task_ids: Sequence[str]) -> None:
        ending.end_children(get_flow_control(self._context.app), task_ids)

    @override
    def leave_children(self, task_ids: Sequence[str]) -> None:
        documents.leave_children(self._context, task_ids)

    @override
    def reclaim_children(self, task_ids: Sequence[str]) -> None:
        documents.reclaim_children(self._context, task_ids)

    @override
    def drop_if_left(self, task_id: str) -> bool:
        return documents.drop_if_left(self._context, task_id)

    @override
    def has_dropped_child(self, task_ids: Sequence[str]) -> bool:
        return documents.has_dropped_child(self._context, task_ids)
