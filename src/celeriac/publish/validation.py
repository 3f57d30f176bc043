"""Checks on outgoing tasks: size and id validation, and the encryption and signing that the plan specifies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kombu.exceptions import EncodeError

from celeriac import wire
from celeriac.compat.kombu import Producer
from celeriac.errors import SendingError
from celeriac.plan.brokers import connection_capabilities
from celeriac.runtime import sending_settings
from celeriac.security import MessageGuard
from celeriac.worker.validation import LIMIT_BYTES, MalformedTask, require_safe_header

if TYPE_CHECKING:
    from celery import Celery


def is_task_message(body: Any, headers: dict[str, Any]) -> bool:
    """Return whether a message is a task in either protocol, as opposed to an event, a command or a reply."""
    return "task" in headers or (isinstance(body, dict) and "task" in body and "id" in body)


class EncryptingAndSigningProducer:
    """Wraps a third-party producer, and encrypts and signs task messages before passing them to it."""

    def __init__(self, producer: Any, guard: MessageGuard) -> None:
        self._producer = producer
        self._guard = guard

    def __getattr__(self, name: str) -> Any:
        return getattr(self._producer, name)

    def publish(self, body: Any, *args: Any, **options: Any) -> Any:
        """Publish through the wrapped producer."""
        headers = options.get("headers")
        if headers is not None and is_task_message(body, headers):
            compression = options.pop("compression", None) or self._producer.compression
            encoded = self._guard.protect_outgoing(
                body,
                headers,
                options,
                serializer=options.pop("serializer", None) or self._producer.serializer,
                compression=compression,
            )
            body = encoded.body
            options |= encoded._asdict()
            del options["body"]
        return self._producer.publish(body, *args, **options)


#: Extra size allowed when an accepted task is published again, as in a retry, because its headers grow.
_GROWTH_BYTES = 64 * 1024


class Unsendable(SendingError, EncodeError):
    """A task's message is invalid. Nothing was sent, and retrying will not help."""

    sent_nothing = True


def max_message_size(app: Celery) -> int | None:
    """Return the app's maximum message size in bytes, or None if there is no limit."""
    return (
        sending_settings(app).max_size or connection_capabilities(app.connection_for_write()).max_size_bytes
    )


class ValidatingProducer(Producer):
    """kombu producer whose `publish` raises `Unsendable` for tasks that the broker or a worker would reject."""

    max_size_bytes: int | None = None

    def encode(
        self,
        body: Any,
        serializer: Any = None,
        content_type: Any = None,
        content_encoding: Any = None,
        compression: Any = None,
        headers: Any = None,
    ) -> Any:
        headers = {} if headers is None else headers
        is_task = wire.DEATH not in headers and ("task" in headers or is_task_message(body, headers))
        if compression and is_task:
            packed = super().encode(body, serializer, content_type, content_encoding)
            _check_message_size(
                len(packed[0]), LIMIT_BYTES, headers, "when decompressed, and a worker accepts at most"
            )
            body, content_type, content_encoding = packed
        prepared = super().encode(body, serializer, content_type, content_encoding, compression, headers)
        if is_task:
            if "task" in headers:
                try:
                    require_safe_header(headers, "id")
                except MalformedTask as malformed:
                    raise _malformed_task_error(headers, malformed) from malformed
            if self.max_size_bytes is not None:
                size = len(prepared[0])
                for value in headers.values():  # On the hot path, and `sum` takes twice as long.
                    if type(value) is str:
                        size += len(value)
                if size > self.max_size_bytes:
                    is_republished = (
                        headers.get("retries") or wire.GENERATION in headers or wire.HELD in headers
                    )
                    bound = self.max_size_bytes + (_GROWTH_BYTES if is_republished else 0)
                    _check_message_size(size, bound, headers, "and [sending].max_size allows")
        return prepared


def _check_message_size(size: int, max_size: int, headers: dict[str, Any], allowed: str) -> None:
    if size > max_size:
        raise Unsendable(
            "SEND-006",
            f"the message of {headers.get('task') or 'a task'} has {_format_mib(size)}, "
            f"{allowed} {_format_mib(max_size)}. "
            "Nothing was sent.",
            fix="store the data in a file, a table or an object store, and send a reference to it; "
            "or raise [sending].max_size within the broker's limit",
        )


def _format_mib(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:.1f} MiB ({size_bytes} bytes)"


def _malformed_task_error(headers: dict[str, Any], error: MalformedTask) -> Unsendable:
    return Unsendable(
        "SEND-007",
        f"workers would reject the message of {headers['task']}: {error}. Nothing was sent.",
        fix="give a task_id of 1 to 1024 characters, like str(uuid4()), or none",
    )
