"""Converting any message from the dead-letter queue into a `Letter`."""

import hashlib
import json
from collections.abc import Mapping
from typing import Any, NamedTuple
from uuid import UUID, uuid4, uuid5

lazy from kombu.message import Message

from celeriac.message import TaskMessage, wire
from celeriac.message.codec import republishable
from celeriac.records import Letter, escape_for_storage
from celeriac.system.clock import SYSTEM, Clock
from celeriac.units import truncate, valid_timestamp

NAME_CHARS_MAX = 512
ID_CHARS_MAX = 64
TEXT_CHARS_MAX = 128 * 1024
_COUNT_MAX = 2**31 - 1
_JSON = "application/json"
_ANONYMOUS_NAMESPACE = UUID("d1a0cf5c-20c6-5e0f-b1c5-5a9c6a3f7f52")


def letter_from_message(message: Message, clock: Clock = SYSTEM) -> Letter:
    """Convert a kombu message into a dead letter. This never raises, whatever the message contains.

    Unreadable fields are omitted, and the body is preserved exactly.
    """
    headers = dict(message.headers) if isinstance(message.headers, Mapping) else {}
    task = TaskMessage(headers=headers)
    failure = _parse_failure_header(task.death)
    task.once = task.death = None
    properties = dict(message.properties) if isinstance(message.properties, Mapping) else {}
    body = body_bytes(message.body)
    info = read_task_name_and_ids(headers, body, message.content_type)
    generation = _clamp_count_or_default(task.generation)
    return Letter(
        id=_storable_id_or_none(failure.get("letter")) or letter_id_from_message(message, headers, info),
        reason=_storable_id_or_none(failure.get("reason")) or "malformed",
        queue=to_storable_name(failure.get("queue")) or "",
        died_at=valid_timestamp(failure.get("died_at")) or clock.wall(),
        body=body,
        content_type=to_storable_name(message.content_type),
        content_encoding=to_storable_name(message.content_encoding),
        headers=headers,
        properties={key: value for key, value in properties.items() if key not in _DELIVERY_PROPERTIES},
        generation=generation,
        replay_of=_storable_id_or_none(task.letter),
        exception=to_storable_name(failure.get("exception")),
        message=to_storable_text(failure.get("message")),
        traceback=to_storable_text(failure.get("traceback")),
        attempts=_clamp_count_or_default(failure.get("attempts"), 1),
        deliveries=_clamp_count_or_default(failure.get("deliveries")),
        host=to_storable_name(failure.get("host")),
        worker=to_storable_name(failure.get("worker")),
        digest=hashlib.sha256(body).hexdigest(),
        task=info.task,
        task_id=info.task_id,
        root_id=info.root_id,
        parent_id=info.parent_id,
        group_id=info.group_id,
    )


#: Properties that describe one delivery, and are therefore not stored.
_DELIVERY_PROPERTIES = frozenset({"delivery_info", "delivery_tag", "body_encoding", "application_headers"})


def letter_id_from_message(message: Message, headers: Mapping[str, Any], info: TaskNameAndIds) -> str:
    """Derive a dead letter's id from the task id, or failing that, from the broker's message id."""
    if info.task_id:
        return wire.letter_id(info.task_id, wire.replay_count_from_headers(headers))
    properties = message.properties if isinstance(message.properties, Mapping) else {}
    for candidate in (properties.get("message_id"), properties.get("delivery_tag")):
        # A short tag is only a channel's delivery counter, and does not identify the message.
        if isinstance(candidate, str) and len(candidate) >= 32:
            return str(uuid5(_ANONYMOUS_NAMESPACE, escape_for_storage(candidate)))
    return str(uuid4())


def unauthenticated_letter_id(letter: str, reason: str, headers: Mapping[str, Any], body: bytes) -> str:
    """Derive the dead letter id of an unauthenticated message from its content.

    Such a message must not displace `letter`, the dead letter of the task whose id it claims.
    """
    sent = [(key, value) for key, value in headers.items() if not key.startswith("x-")]
    digest = hashlib.sha256(repr(sent).encode() + body).hexdigest()
    return wire.letter_id(f"{letter}:{reason}:{digest}", 0)


class TaskNameAndIds(NamedTuple):
    """The task name and ids in a message. A missing value is None."""

    task: str | None
    task_id: str | None
    root_id: str | None
    parent_id: str | None
    group_id: str | None


def read_task_name_and_ids(headers: Mapping[str, Any], body: bytes, content_type: object) -> TaskNameAndIds:
    """Extract the task name and ids from a message in either protocol."""
    source: Mapping[str, Any] = headers
    if "task" not in headers and content_type == _JSON:
        # Celery's message protocol 1 has these fields in the body.
        decoded = parse_json_or_none(body)
        source = (
            {**decoded, **headers, "group": decoded.get("taskset")} if isinstance(decoded, dict) else headers
        )
    info = TaskNameAndIds(
        *(to_storable_name(source.get(key)) for key in ("task", "id", "root_id", "parent_id", "group"))
    )
    # A retry is sent by the task itself, and Celery names the sender as its parent.
    return info._replace(parent_id=None) if info.parent_id == info.task_id else info


def parse_json_or_none(body: bytes) -> Any:
    """Parse JSON without kombu's type conversions. Return None if it is invalid."""
    try:
        return json.loads(body)
    except ValueError, RecursionError:
        return None


def copy_to_queue(message: Message, queue: str) -> TaskMessage:
    """Return a received message in the form in which it can be published to a queue."""
    # kombu has decompressed the body, unless that failed.
    compression = None if message.errors else message.headers.get("compression")
    content = message.content_type, message.content_encoding
    return republishable(
        body_bytes(message.body), queue, message.headers, message.properties or {}, *content, compression
    )


def body_bytes(body: object) -> bytes:
    """Return a message's body as bytes."""
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    return b"" if body is None else str(body).encode("utf-8", "surrogatepass")


def to_storable_name(value: object) -> str | None:
    """Return a value as a string that fits a name column, or None if it is not a non-empty string."""
    if not isinstance(value, str) or not value:
        return None
    return truncate(escape_for_storage(value[: NAME_CHARS_MAX + 1]), NAME_CHARS_MAX)


def _storable_id_or_none(value: object) -> str | None:
    cleaned = to_storable_name(value)
    return cleaned if cleaned is not None and len(cleaned) <= ID_CHARS_MAX else None


def to_storable_text(value: object) -> str | None:
    """Return a value as a string that fits a text column, or None if it is not a string."""
    return escape_for_storage(value[:TEXT_CHARS_MAX]) if isinstance(value, str) else None


def _parse_failure_header(header: object) -> dict[str, Any]:
    if isinstance(header, str | bytes):
        header = parse_json_or_none(body_bytes(header))
    return header if isinstance(header, dict) else {}


def _clamp_count_or_default(value: object, default: int = 0) -> int:
    return min(max(value, 0), _COUNT_MAX) if isinstance(value, int) else default
