"""Keeps the messages that a worker has read ahead from overtaking more urgent ones when it gives them back.

A quorum queue delivers returned messages first, whatever their priority, and a plain copy would go to the end of the
queue. A copy with the next higher priority stays ahead of its equals, and behind anything above that. Its message id
records the priority that its task sees.
"""

from uuid import uuid4

lazy from kombu.message import Message

from celeriac.message import TaskMessage
from celeriac.transports.rabbitmq.delays import copy_received_message

#: The priority that a quorum queue gives to a message without one.
_DEFAULT_PRIORITY = 4
_MARK = "/sent-with-priority:"


def quorum_priority(message: Message) -> int:
    """Return the priority by which a quorum queue orders a message."""
    priority = message.properties.get("priority")
    return priority if isinstance(priority, int) else _DEFAULT_PRIORITY


def copy_ahead_of_equals(message: Message) -> TaskMessage:
    """Return a copy of a received message that its queue will deliver before the others of its priority."""
    sent_with = message.properties.get("priority")
    properties = {
        "priority": min(quorum_priority(message) + 1, 255),
        "message_id": f"{uuid4()}{_MARK}{sent_with}",
    }
    return copy_received_message(message, message.delivery_info["queue"], properties=properties)


def restore_priority(message: Message) -> None:
    """Give a message from `copy_ahead_of_equals` its own priority back."""
    _, is_copy, sent_with = str(message.properties.get("message_id")).partition(_MARK)
    if is_copy:
        message.properties["priority"] = int(sent_with) if sent_with.isdecimal() else None
