"""Step results and cursors are serialized, encrypted and signed like the arguments of their task."""

from __future__ import annotations

import pickle
from typing import Any

import msgspec
from kombu.serialization import dumps, loads, prepare_accept_content

from celeriac.errors import StepError
from celeriac.message import TaskMessage
from celeriac.protocols import BoundTask
from celeriac.redaction import sanitize_line
from celeriac.security import message_guard_of
from celeriac.security.guard import HIDDEN
from celeriac.units import format_size

MAX_VALUE_BYTES = 256 * 1024
#: The content type for a task whose policy sets `pickle`. Its workers need not accept the pickle serializer.
_PICKLE = "application/x-celeriac-pickle"
_SHOWN_CHARS = 100


class StoredValue(msgspec.Struct, frozen=True, array_like=True):
    """A serialized value. `headers` has its seal and signature, if the plan uses them."""

    body: bytes
    content_type: str
    content_encoding: str
    headers: dict[str, Any]


class ValueCodec:
    """Converts the values of one task."""

    def __init__(self, task: BoundTask) -> None:
        self._task = task
        self._guard = message_guard_of(task.app)
        self._is_pickled = bool(task.policy and task.policy.pickle)
        self._accept = prepare_accept_content(task.app.conf.accept_content)

    def encode(self, value: object, name: str, journal: str) -> StoredValue:
        """Serialize the value of the step `name`.

        Raises:
            StepError: If it cannot be serialized, or is too large.
        """
        try:
            if self._is_pickled:
                content_type, encoding, body = _PICKLE, "binary", pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
            else:
                content_type, encoding, body = dumps(value, serializer=self._task.serializer)
        except Exception as error:  # Each serializer has its own exceptions.
            raise StepError(
                "TASK-021",
                f'the {type(value).__name__} of step "{name}" cannot be serialized: {error}',
                at=self._task.name,
                fix="use a value that could be an argument of the task, such as an id or a path",
            ) from error
        plain = body.encode(encoding, "surrogatepass") if isinstance(body, str) else bytes(body)
        if len(plain) > MAX_VALUE_BYTES:
            raise StepError(
                "TASK-022",
                f'the value of step "{name}" has {format_size(len(plain))}, and the limit is '
                f"{format_size(MAX_VALUE_BYTES)}",
                at=self._task.name,
                fix="store the data elsewhere, and return its id or path",
            )
        if self._guard is None:
            return StoredValue(plain, content_type, encoding, {})
        bound = self._bound_headers(name, journal)
        sealed = self._guard.encrypt_and_sign(TaskMessage(plain, content_type, encoding, bound))
        headers = {header: item for header, item in sealed.headers.items() if header not in bound}
        return StoredValue(sealed.body, sealed.content_type or "", sealed.content_encoding or "", headers)

    def decode(self, stored: StoredValue, name: str, journal: str) -> Any:
        """Return the value of the step `name`.

        Raises:
            StepError: If this worker lacks its key or its serializer, or it has been changed.
        """
        headers = stored.headers | self._bound_headers(name, journal)
        message = TaskMessage(stored.body, stored.content_type, stored.content_encoding, headers)
        try:
            if self._guard is not None:
                message = self._guard.verify_and_decrypt(message)
            if self._is_pickled and message.content_type == _PICKLE:
                return pickle.loads(message.body)  # noqa: S301 - the plan names the task
            return loads(message.body, message.content_type, message.content_encoding, self._accept)
        except Exception as error:
            raise StepError(
                "TASK-023",
                f'the stored value of step "{name}" cannot be read: {getattr(error, "message", error)}',
                at=self._task.name,
                fix="restore the key or the serializer that wrote it, or replay the task from its start",
            ) from error

    def describe(self, cursor: object) -> str:
        """Return a cursor as operators may see it."""
        if self._guard is not None and self._guard.requires_encryption(self._task.name):
            return HIDDEN
        return sanitize_line(repr(cursor))[:_SHOWN_CHARS]

    def _bound_headers(self, name: str, journal: str) -> dict[str, Any]:
        """Return what a seal or signature covers, so that a value cannot pass for that of another step."""
        return {"task": self._task.name, "journal": journal, "step": name}
