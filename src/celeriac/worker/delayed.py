"""Changes the messages of tasks that are scheduled at a broker which can access single messages."""

from collections.abc import Callable
from datetime import UTC, datetime

from kombu.message import Message
lazy from celery import Celery

from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import counted_retries
from celeriac.message.codec import body_to_bytes
from celeriac.security import message_guard_of
lazy from celeriac.transports.driver import EditableChannel


def with_new_eta(app: Celery, message: Message, due_at: float) -> TaskMessage:
    """Return the replacement for a delayed kombu message that changes only its time."""
    eta = datetime.fromtimestamp(due_at, UTC).isoformat()
    guard = message_guard_of(app)
    if guard is None:
        return TaskMessage(None, headers={**message.headers, "eta": eta})
    stored = TaskMessage(
        body_to_bytes(message.body),
        message.content_type,
        message.content_encoding,
        dict(message.headers),
        dict(message.properties),
    )
    stored.once = None
    plain = guard.verify_and_decrypt(stored)
    plain.headers.update(
        eta=eta, expires=message.headers.get("expires"), retries=counted_retries(message.headers)
    )
    protected = guard.encrypt_and_sign(plain)
    # kombu has decompressed the body, and only encryption compresses it again.
    protected.headers.pop("compression", None)
    return protected


def rewrite_delayed_messages(
    channel: EditableChannel, queues: list[str], task_id: str, change: Callable[[Message], TaskMessage]
) -> Message | None:
    """Replace the message of a delayed task and its copies. Return the previous one, or None if there is none."""
    while (message := channel.find_delayed_task_message(queues, task_id)) is not None:
        # A refusal must come before the first write.
        changes = [(old, change(old)) for old in _delayed_messages_of_call(channel, queues, message)]
        replaced = [old for old, new in changes if channel.replace_delayed_message(old, new)]
        if replaced:
            return replaced[-1]
    return None


def _delayed_messages_of_call(channel: EditableChannel, queues: list[str], message: Message) -> list[Message]:
    """Return a delayed message and its copies, without other calls that have its task id."""
    task_id = message.headers["id"]
    name = wire.call_name(message.headers)
    if name is None:
        return [message]
    return [
        each
        for each in channel.delayed_messages(queues, wire.MessageFilter(ids=frozenset([task_id])))
        if each.headers.get("id") == task_id and wire.call_name(each.headers) == name
    ]
