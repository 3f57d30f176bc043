"""Tells the equal calls that are older than a new one from those that are newer."""

from celeriac.flow.merging.call_log import CallLog
from celeriac.flow.merging.claims import UniquenessClaim
from celeriac.message import TaskMessage


def has_newer_call(claim: UniquenessClaim, message: TaskMessage) -> bool:
    """Return whether a claim has a call that was made after an unclaimed one."""
    # If the store has failed during a call's send, the claim's newest call may be a copy of that one.
    if message.merge == "new" or (claim.task_id == message.id and not claim.held):
        return False
    return claim.newest_at * 1e6 > message.position_us


def calls_older_than(message: TaskMessage, claim: UniquenessClaim | None, log: CallLog) -> set[str]:
    """Return the unfinished calls that were made before this one. The steps of workflows are never among them."""
    older = set()
    if log.pending is not None and log.pending.place < message.position_us:
        older.add(log.pending.task_id)
    if log.last is not None and not log.last.ended_at and log.last.place < message.position_us:
        older.add(log.last.task_id)
    if claim is not None and _is_newest(message, claim):
        older.update(claim.held)
        # An exclusive holder is a step of a workflow, or else the log has it.
        if not claim.is_exclusive:
            older.add(claim.task_id)
    # A task's call to itself is its next run.
    return older - {message.id, message.headers.get("parent_id")}


def _is_newest(message: TaskMessage, claim: UniquenessClaim) -> bool:
    if message.merge in ("claimed", "held"):
        return claim.next_id == message.id
    return claim.newest_at * 1e6 < message.position_us
