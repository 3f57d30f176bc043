"""Finds the call that an unclaimed duplicate has joined under `on_conflict = "join"`, when that is cancelled.

A sender that merges a duplicate returns the existing task's id, so cancelling either cancels both. A duplicate that
keeps its own id must behave alike. Cancelling it cancels the call that it has joined, and the end of that call is noted
in the log, where the other duplicates find it.
"""

from msgspec.structs import replace

from celeriac.flow.merging.call_log import CallLog, CancelledCall
from celeriac.flow.merging.claims import UniquenessClaim, claim_in
from celeriac.flow.merging.unique import UniqueTaskCoordinator
from celeriac.message import TaskMessage
from celeriac.message.attempt import may_have_run, was_deferred


class JoinedCalls:
    """Relates the unclaimed duplicates of one app to the calls that stand for them."""

    def __init__(self, unique: UniqueTaskCoordinator) -> None:
        self._unique = unique

    def may_have_joined(self, message: TaskMessage) -> bool:
        """Return whether a message is that of an unclaimed call which takes the result of an equal one."""
        if message.identity is None or message.requested is None or message.caller is not None:
            return False
        if may_have_run(message.headers) or message.after:
            return False
        return self._unique.claim_name_and_rule(message)[1].on_conflict == "join"

    def leave(self, duplicate: TaskMessage, cancelled_at: float) -> str | None:
        """Return the id of the call that a cancelled duplicate has joined. Raises `CoordinationError` in an outage.

        If no equal call has a claim yet, those that are queued end with the duplicate instead.

        Args:
            cancelled_at: The time of the request, on the store's clock.
        """
        if duplicate.due_at > cancelled_at and not was_deferred(duplicate.headers):
            return None  # It joins only the call that is pending when it is due.
        logs = self._unique.logs
        name, rule = self._unique.claim_name_and_rule(duplicate)
        documents = self._unique.claims.load_documents(name, [logs.key_of(name)])
        last = logs.decode(documents, name).last
        if last is not None and last.task_id == duplicate.id:
            return None
        if last is not None and 0 < (duplicate.requested or 0) / 1e6 <= last.covers_until:
            return None if last.ended_at else _unless_sender(duplicate, last.task_id)
        claim = claim_in(documents, name)
        if claim is not None:
            return _find_holder(duplicate, claim, cancelled_at)

        def note_cancellation(log: CallLog, _: object) -> CallLog:
            return replace(log, cancelled=CancelledCall(duplicate.id, cancelled_at, duplicate.queue))

        self._unique.claims.update_companion(name, logs.updating(name, rule, note_cancellation))
        return None


def _find_holder(duplicate: TaskMessage, claim: UniquenessClaim, cancelled_at: float) -> str | None:
    if claim.ends_at or claim.task_id == duplicate.id or claim.since > cancelled_at:
        return None
    if claim.is_due_after(cancelled_at) or claim.is_sent_outside(duplicate.queue):
        return None
    return _unless_sender(duplicate, claim.task_id)


def _unless_sender(duplicate: TaskMessage, task_id: str) -> str | None:
    # A task's call to itself is its next run.
    return None if duplicate.headers.get("parent_id") == task_id else task_id
