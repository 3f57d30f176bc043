"""The latest output of a task's stream, as text for operators."""

import msgspec
from celery import Celery
from celery.utils.saferepr import saferepr

from celeriac.flow import get_flow_control
from celeriac.message.user_data import Content, Public
from celeriac.redaction import redacted
from celeriac.streams.entries import are_streams_used, decode_entry, stream_key
from celeriac.streams.reading import StreamCursor

_MAX_ENTRIES, _MAX_CHARS = 3000, 12_000


class TaskOutput(msgspec.Struct, frozen=True, kw_only=True):
    """The end of a stream.

    Attributes:
        task: The name of the task that wrote it.
        text: The values of the latest run. Anything other than a string has its own line.
        is_partial: Whether earlier values are omitted.
        has_restarted: Whether an earlier run wrote other output.
    """

    task: Public[str]
    text: Content[str]
    is_partial: bool
    has_restarted: bool


def read_output(app: Celery, task_id: str) -> TaskOutput | None:
    """Return what a task has streamed so far, or None if it has no stream. This never creates the store."""
    context = get_flow_control(app).context
    key = stream_key(context, task_id)
    if not are_streams_used(context) or (found := context.store.streams.last(key)) is None:
        return None
    cursor = StreamCursor(context, task_id, 0)
    cursor.position = max(found[0] - _MAX_ENTRIES, 0)
    parts, is_partial, has_restarted = list[str](), cursor.position > 0, False
    cursor.catch_up()
    for kind, _, value in cursor.events:
        if kind == "value":
            parts.append(value if isinstance(value, str) else f"{saferepr(value, _MAX_CHARS)}\n")
        elif kind == "restarted":
            parts, is_partial, has_restarted = [], False, True
        elif kind == "truncated":
            is_partial = True
    # A credential can span several values.
    text = redacted("".join(parts))
    return TaskOutput(
        task=decode_entry(found[1]).task,
        text=text[-_MAX_CHARS:],
        is_partial=is_partial or len(text) > _MAX_CHARS,
        has_restarted=has_restarted,
    )
