"""`expires` applies only until work has started. Dropping a later part would leave that work half done."""

from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import is_retry
from celeriac.publish.naming import is_successor


def drop_expiry_of_started_work(message: TaskMessage) -> None:
    """Remove the expiry time of a later step, a chord's body, a callback, an errback or a replacement."""
    # A retry inherits no expiry time, so it has only one that `retry()` was given.
    if not message.headers.get("expires") or is_retry(message.headers):
        return
    is_replacement = message.replaces or message.headers.get("replaced_task_nesting")
    is_chord_body = (message.once or "").startswith(wire.CHORD_ONCE)
    if is_replacement or is_chord_body or message.errback or is_successor(message):
        message.headers["expires"] = None
        message.properties.pop("expiration", None)
