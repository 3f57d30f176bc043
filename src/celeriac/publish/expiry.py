"""Marks the later parts of a workflow. One that expires would leave work half done, so its worker fails it."""

from celeriac.message import TaskMessage, wire
from celeriac.publish.naming import is_successor


def mark_expiry_of_started_work(message: TaskMessage) -> None:
    """Mark a later step, a chord's body, a callback, an errback or a replacement that has an expiry time."""
    if not message.headers.get("expires"):
        return
    is_replacement = message.replaces or message.headers.get("replaced_task_nesting")
    is_chord_body = (message.once or "").startswith(wire.CHORD_ONCE)
    if is_replacement or is_chord_body or message.errback or is_successor(message):
        message.continues_work = True
