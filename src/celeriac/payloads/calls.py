"""Large calls. The store holds the whole body, and the message has a reference in its headers and a *stub* as its body.

A stub is a valid body with enough of the canvas to fail or cancel the rest of a workflow, so only the slot that runs
the task loads the real one. Deferrals, dead letters and replays keep the reference. Every other message, including a
retry, gets its own object.
"""

from collections import UserList
from collections.abc import Mapping
from typing import Any

from kombu.serialization import dumps, loads, prepare_accept_content, registry

from celeriac.errors import PayloadError
from celeriac.events import emit
from celeriac.internals.celery import EncodedBody
from celeriac.message import TaskMessage, stubs
from celeriac.message.codec import ForwardedBody, body_to_bytes
from celeriac.payloads.store import (
    Note,
    Reference,
    is_in_worker_task,
    is_sole_owner,
    payload_store_of,
    require_payload_store,
)
from celeriac.redaction import redacted
from celeriac.security import message_guard_of
from celeriac.security.guard import task_names_in_message
from celeriac.system.deadlines import deadline

_MAX_REPR_CHARS = 1024
_RETRY_FOR_S = 0.5
#: The field of a stub's canvas that names every task of the real body, for encryption and sender permissions.
_TASKS = "celeriac_tasks"


def store_call(app: Any, message: TaskMessage, body: ForwardedBody, serializer: str) -> ForwardedBody:
    """Store a serialized body, add its reference to the message, and return its stub."""
    store, guard, data = require_payload_store(app), message_guard_of(app), body_to_bytes(body.data)
    names = list(dict.fromkeys(task_names_in_message(message.name, body)))
    # An exchange may copy the message to several queues.
    note = Note("call", message.id, "" if message.exchange else message.routing_key)
    encrypts = guard is not None and guard.encrypts(names, message.headers)
    reference = store.save(data, note, encrypts=encrypts, waits=is_in_worker_task())
    message.payload_reference = str(reference)
    for header in ("argsrepr", "kwargsrepr"):
        if len(text := message.headers.get(header) or "") > _MAX_REPR_CHARS:
            message.headers[header] = f"{text[:_MAX_REPR_CHARS]}..."
    # With two arguments, no release takes the stub for a call that can join a batch.
    arguments = {stubs.STUB_ARGUMENT: reference.name, "bytes": len(data)}
    later = {name: body[2].get(name) for name in ("chain", "chord")}
    if len(dumps(later, serializer)[2]) > store.settings.over // 2:
        later = _without_arguments(later)
    canvas = {
        **later,
        "callbacks": stubs.STUB_CALLBACKS,
        "errbacks": body[2].get("errbacks"),
        _TASKS: [{"task": name} for name in names],
    }
    stub: tuple[Any, ...] = ([], arguments, canvas)
    content_type, content_encoding, serialized = dumps(stub, serializer)
    return ForwardedBody(stub, serialized, content_type, content_encoding, body.compression)


def store_if_large(app: Any, message: TaskMessage) -> None:
    """Replace the body of a serialized, unencrypted message with a stub, if the plan specifies that for its size."""
    store = payload_store_of(app)
    if store is not None and "task" in message.headers and len(message.body) > store.settings.over:
        encoded = message.body, message.content_type, message.content_encoding
        body = ForwardedBody(loads(*encoded, prepare_accept_content(app.conf.accept_content)), *encoded)
        stub = store_call(app, message, body, registry.type_to_name[message.content_type])
        message.body = body_to_bytes(stub.data)


def load_call(
    app: Any, message: TaskMessage, *, waits: bool, note: Note | None = None
) -> tuple[Any, EncodedBody]:
    """Return the real args, kwargs and canvas of a message with a stub, and their serialized form.

    Raises:
        PayloadError: If they cannot be loaded.
    """
    data = require_payload_store(app).load(Reference.parse(message.payload_reference), waits=waits, note=note)
    encoded = data, message.content_type, message.content_encoding
    return loads(*encoded, prepare_accept_content(app.conf.accept_content)), encoded


def load_call_briefly(
    app: Any, message: TaskMessage, *, waits: bool = False, note: Note | None = None
) -> tuple[Any, EncodedBody]:
    """Like `load_call`, for a caller that has something better to do than to wait until the sending deadline."""
    with deadline(_RETRY_FOR_S):
        return load_call(app, message, waits=waits, note=note)


def release_call(app: Any, message: TaskMessage) -> None:
    """Let the sweeper delete the stored body of a message, because the task continues with another one."""
    try:
        name = Reference.parse(message.payload_reference).name
        if is_sole_owner(message.id, name):
            require_payload_store(app).write_note(name, Note("call", message.id, state="ended"))
    except Exception as error:  # Each store has its own errors, which only delay the deletion.
        emit("payloads", "payloads.not_released", task_id=message.id[:80], error=str(error))


def not_loaded(error: Exception) -> dict[str, str]:
    """Return the keyword arguments that tell a handler why it does not get the real ones."""
    return {stubs.NOT_LOADED: redacted(str(error).partition("\n")[0])}


def require_declared_tasks(name: str, body: Any, stub_canvas: Mapping[str, Any]) -> None:
    """Raise `PayloadError` if a body triggers a task that the verification of its stub has not covered."""
    declared = set(task_names_in_message(name, ([], {}, {_TASKS: stub_canvas.get(_TASKS)})))
    if hidden := set(task_names_in_message(name, body)) - declared:
        raise PayloadError(
            "PAYLOAD-008",
            f"the stored call triggers {min(hidden):.200}, which its message does not declare",
            fix="find out who has sent the task, and discard its dead letter",
        )


def _without_arguments(value: Any) -> Any:
    """Copy a canvas without its tasks' arguments. Errbacks keep theirs, because any process may call them."""
    if isinstance(value, list | tuple | UserList):
        return [_without_arguments(item) for item in value]
    if not isinstance(value, dict):
        return value
    if "task" in value and "options" in value:
        is_nested = value.get("subtask_type") in ("chain", "group", "chord")
        value = {**value, "args": []}
        if not is_nested:
            value |= {"kwargs": {stubs.STUB_ARGUMENT: None}, "subtask_type": None}
    return {name: item if name == "link_error" else _without_arguments(item) for name, item in value.items()}
