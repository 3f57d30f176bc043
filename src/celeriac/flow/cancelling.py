"""What flow control and resumable tasks need from `endings`, and what that needs from the layers above it.

A newer call cancels older ones, and cancelling a call releases what it holds. These two protocols keep the imports of
that circle pointing downwards. `app.setup.flow` connects them.
"""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple, Protocol

from celeriac.message import TaskMessage


class Mark(Enum):
    """How far the cancellation of a unique call has come. New calls wait for one that is cleaning up."""

    CLEANING_UP = auto()
    COMPLETE = auto()


class OlderCalls(NamedTuple):
    """The calls that a newer one supersedes.

    Attributes:
        queues: The id of each unfinished call, with its queue if it has been published and has not started.
        left_claim: One that has left its claim without succeeding. It can live on in a dead letter or a replacement.
        is_dead: Whether that one is known to have become a dead letter.
        replacement: The ids of the tasks that have replaced it, including its own.
        is_due_late: Whether a message may be due so late that its revocation would have expired by then.
    """

    queues: Mapping[str, str | None] = {}
    left_claim: str | None = None
    is_dead: bool = False
    replacement: Sequence[str] = ()
    is_due_late: bool = False


class Canceller(Protocol):
    """Knows and makes the cancellations of one plan. Unless noted otherwise, an outage raises `CoordinationError`."""

    def read_mark(self, task_id: str) -> Mark | None:
        """Return the mark of a unique call, or None if it has not been cancelled."""

    def read_request_time(self, task_id: str) -> float | None:
        """Return when a call that others can join was first asked to end, on the store's clock."""

    def read_revocation_time(self, task_id: str) -> int | None:
        """Return when a task id or a canvas's marker was last revoked, in epoch seconds."""

    def is_revoked(self, message: TaskMessage) -> bool:
        """Return whether a message's task has been revoked. During an outage, assume that it has not."""

    def find_owed_cleanups(self, task_ids: Sequence[str]) -> list[str]:
        """Return those tasks that would have to clean up if they were cancelled, or are doing that."""

    def end_older_calls(self, calls: OlderCalls) -> None:
        """Cancel the calls that a newer one supersedes. Errors of the broker propagate."""

    def end_children(self, task_ids: Sequence[str]) -> None:
        """Cancel those children of a call that have not succeeded. Errors of the broker propagate."""

    def leave_children(self, task_ids: Sequence[str]) -> None:
        """Keep these children from starting, because their parent has gone on without them."""

    def reclaim_children(self, task_ids: Sequence[str]) -> None:
        """Undo `leave_children`, except for those that have been dropped."""

    def drop_if_left(self, task_id: str) -> bool:
        """Return whether a child that is about to start has been left. During an outage, assume that it has not."""

    def has_dropped_child(self, task_ids: Sequence[str]) -> bool:
        """Return whether `drop_if_left` has dropped one of these children."""


class Withdrawer(Protocol):
    """Removes what is left of cancelled calls. Each message that it withdraws passes through `finish`.

    A search with a `limit` gives up after about that many messages of the broker.
    """

    def withdraw_everywhere(self, ids: Sequence[str], limit: int | None = None) -> set[str]:
        """Withdraw the waiting messages of these tasks, and return the ids of those that were found.

        With a limit of 0, the broker is left out.
        """

    def withdraw_queued(self, ids: Sequence[str], limit: int | None = None) -> set[str]:
        """Do the same only in the broker's queues."""

    def withdraw_blocked(self, ids: Sequence[str]) -> set[str]:
        """Do the same only in the coordination store."""

    def withdraw_from_queue(self, task_id: str, queue: str, limit: int | None = None) -> bool:
        """Withdraw a task if it is waiting in this queue, and return whether it was."""

    def discard_letters(
        self, dead: Collection[str], unknown: Collection[str], parents: Mapping[str, float]
    ) -> None:
        """Discard the dead letters that an `endings.Report` describes. A worker's main process does not wait."""
