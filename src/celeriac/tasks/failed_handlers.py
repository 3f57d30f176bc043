"""Turns a failed call of an errback that takes `(request, exc, traceback)` into a task.

Such an errback is first called as a function, as in Celery, because only that process has the real exception. If it
raises, its arguments and its own error are encoded like a step's values, and sent. The first run of that task only
raises the error again. So the task's policy decides about a retry or a dead letter, and no attempt is made twice.
"""

from base64 import b64decode, b64encode
from contextlib import suppress
from typing import Any

import msgspec
from celery import Celery
from celery.app.task import Context
from celery.exceptions import TaskPredicate

from celeriac.errors import NotNow, StepError
from celeriac.flow.waits.values import StoredValue, ValueCodec
from celeriac.message import TaskMessage
from celeriac.message.attempt import may_have_run
from celeriac.message.received import foreign_headers, received_headers
from celeriac.protocols import Args
from celeriac.steps.journals.stored_errors import encode_failure, rebuild_failure

#: Ends the errback header of such a task. An argument that merely looks like an encoded call is never decoded.
FAILED_SUFFIX = ":failed"
_REQUEST_FIELDS = (
    *("id", "task", "args", "kwargs", "argsrepr", "kwargsrepr", "retries", "eta", "expires", "shadow"),
    *("root_id", "parent_id", "group", "group_index", "correlation_id", "hostname", "origin", "stamps"),
)


class _FailedCall(msgspec.Struct, frozen=True):
    """The arguments of an errback. `task` has failed, and they are protected like its own."""

    task: str
    request: dict[str, StoredValue]
    error: StoredValue
    traceback: StoredValue
    own_error: StoredValue | None


def encode_call(
    app: Celery, errback_id: str, request: Context, error: BaseException, trace: object, own_error: Exception
) -> Args:
    """Return the arguments that stand for a call which has raised `own_error`."""
    task = str(getattr(request, "task", None) or "")
    codec = _codec_of(app, task, errback_id)
    fields = {name: getattr(request, name, None) for name in _REQUEST_FIELDS}
    fields["headers"] = foreign_headers(received_headers(request))
    fields["delivery_info"] = request.delivery_info
    stored = {}
    for name, value in fields.items():
        with suppress(StepError):  # Even without it, the errback gets its dead letter.
            stored[name] = codec.encode(value, name)
    # These ask for another run, and would do so for ever.
    is_signal = isinstance(own_error, TaskPredicate | NotNow)
    call = _FailedCall(
        task,
        stored,
        encode_failure(codec, error, "error"),
        codec.encode(trace if isinstance(trace, str) else None, "traceback"),
        None if is_signal else encode_failure(codec, own_error, "own error"),
    )
    return b64encode(msgspec.msgpack.encode(call)).decode(), None, None


def decode_call(app: Celery, message: TaskMessage, args: Args) -> Args:
    """Return the arguments for an errback's function. Those that `encode_call` has not made are unchanged.

    Raises:
        Exception: In the first run, the error of the call that has failed.
    """
    if not (message.errback or "").endswith(FAILED_SUFFIX):
        return args
    call = msgspec.msgpack.decode(b64decode(args[0]), type=_FailedCall)
    codec = _codec_of(app, call.task, message.id)
    if call.own_error is not None and not may_have_run(message.headers):
        own_error = rebuild_failure(codec.decode(call.own_error, "own error"))
        with suppress(AttributeError):  # It is frozen.
            own_error.add_note(
                f"The errback raised this in the worker of {call.task}, which has logged its traceback."
            )
        raise own_error
    request = Context({name: codec.decode(value, name) for name, value in call.request.items()})
    error = rebuild_failure(codec.decode(call.error, "error"))
    return request, error, codec.decode(call.traceback, "traceback"), *args[3:]


def _codec_of(app: Celery, task: str, errback_id: str) -> ValueCodec:
    registered: Any = app.tasks.get(task)
    return ValueCodec(
        app, task, errback_id, registered.serializer if registered else app.conf.task_serializer
    )
