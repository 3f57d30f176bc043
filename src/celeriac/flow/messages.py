"""The ticket and the stored form of a message in the coordination store."""

import time
from uuid import uuid4

from celeriac.coordination.permits import ParkedMessage, make_second_ticket_for_task, task_id_of_ticket
from celeriac.flow.key_names import digest_if_too_long
from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import is_retry, needs_call_name
from celeriac.message.codec import decode_record, encode_record
from celeriac.plan import Policy


def permit_ticket_of_task_id(task_id: str) -> str:
    """Return the default ticket for a task id. A ticket identifies a task in the permit queues."""
    return digest_if_too_long(task_id, 180)


def ticket_of(message: TaskMessage) -> str:
    """Return the ticket that identifies a message in the permit queues."""
    default = permit_ticket_of_task_id(message.id)
    ticket = message.ticket
    return ticket if ticket is not None and task_id_of_ticket(ticket) == default else default


def assign_own_ticket(message: TaskMessage, unique: str) -> None:
    """Give a new `ordered` call a ticket with which it cannot take the turn of another call with its task id."""
    if can_have_own_ticket(message):
        message.ticket = make_second_ticket_for_task(permit_ticket_of_task_id(message.id), unique)


def can_have_own_ticket(message: TaskMessage) -> bool:
    """Return False if a task id ends like an alias, so that it would be taken for the ticket of another task."""
    default = permit_ticket_of_task_id(message.id)
    return task_id_of_ticket(default) == default


def has_own_ticket(message: TaskMessage) -> bool:
    """Return whether a message has a ticket that no other call with its task id has. See `assign_own_ticket`."""
    return ticket_of(message) != permit_ticket_of_task_id(message.id)


def needs_place(policy: Policy, message: TaskMessage) -> bool:
    """Return whether a message is an `ordered` call that may only be accepted together with its place in line.

    A call that has been accepted before has its turn, and one that waits for a time or a task joins its line later.
    """
    if not policy.ordered or message.key is None or message.is_repeat:
        return False
    return not message.after and message.due_at <= time.time()


def lacked_permit(message: TaskMessage) -> bool:
    """Return whether a worker has sent a message back because one of its limits had no free permit."""
    return message.blocked == "concurrency"


def has_foreign_ticket(message: TaskMessage) -> bool:
    """Return whether the flow-control headers of a message were copied from another task."""
    if message.ticket is None or message.ticket == ticket_of(message):
        return False
    # Builds before 0.1.0 copy the headers of the first call to its batch.
    return not (message.ticket in (message.calls or ()) and (is_retry(message.headers) or message.blocked))


def with_deduplication_key(message: TaskMessage, *, is_key_unused: bool = False) -> TaskMessage:
    """Return a message with a key by which the broker recognizes a repeated hand-off.

    The key also marks the message as accepted work, which a full queue or a full Redis does not refuse.

    Args:
        is_key_unused: Whether this attempt at a send does not pass the message's own key to the broker.
    """
    message = message.copy()
    if not message.is_hand_off:
        prefix = wire.PARKED_ONCE if is_key_unused and message.once else wire.HELD_ONCE
        message.once = prefix + (message.once or uuid4().hex)
    if needs_call_name(message.headers):
        message.call = wire.derived_name(message.once, message.name)
    return message


def encode_stored_message(message: TaskMessage) -> bytes:
    """Serialize a message for the coordination store."""
    return encode_record([with_deduplication_key(message)])


def decode_stored_message(payload: bytes) -> TaskMessage:
    """Deserialize a stored message.

    Raises:
        ValueError: If the payload is not a message.
    """
    (message,) = decode_record(payload)
    return message


def make_handoff(limit: str, message: TaskMessage) -> ParkedMessage:
    """Return a hand-off with a unique ticket, so that it cannot replace another call with the same task id."""
    ticket = make_second_ticket_for_task(ticket_of(message), uuid4().hex)
    return ParkedMessage(limit, ticket, encode_stored_message(message))
