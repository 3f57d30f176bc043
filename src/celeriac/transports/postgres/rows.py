"""Conversion between messages and the values that PostgreSQL stores."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec
lazy from psycopg.rows import TupleRow

from celeriac.message import TaskMessage, wire
from celeriac.transports.admin import DEFERRAL_REASONS
from celeriac.transports.message_rows import StoredMessageRow, payload_to_message_row
from celeriac.transports.payload import Body, KombuPayload

#: The property under which a message remembers an unconfirmed send, as on Redis.
ATTEMPT = "celeriac-attempt"
#: The envelope key of a delayed message that was made ready before it was due.
IS_EARLY: Final = "celeriac-early"
#: The columns that `to_stored_row` reads, from `celeriac_messages AS m` and `celeriac_payloads AS p`.
STORED_ROW_COLUMNS = (
    "m.id, m.queue, m.priority, m.deliveries, m.redelivered, m.sent, m.task_id, m.task, "
    "p.envelope, p.body, p.is_text"
)


class MessageColumns(msgspec.Struct, omit_defaults=True, kw_only=True):
    """One message in a call of `celeriac_send`, without its content."""

    queue: str
    priority: int
    envelope_size: int
    body_size: int | None = None
    is_text: bool = False
    due: float | None = None
    ttl_s: float | None = None
    task_id: str | None = None
    task: str | None = None
    deferred_by: str | None = None
    first_sent: float | None = None
    once: str | None = None
    once_s: int | None = None


class EncodedMessage(NamedTuple):
    """A message for one queue, as `celeriac_send` takes it."""

    columns: MessageColumns
    envelope: bytes
    body: bytes | None


#: A statement that calls `celeriac_send`, and its two parameters.
type SendRequest = tuple[str, str, bytes]


class UnackedMessageRef(NamedTuple):
    """A reference to a fetched message. `fetch_id` is the column `claim`, or 0 if no acknowledgement is needed."""

    fetch_id: int
    id: int

    @property
    def tag(self) -> str:
        """The delivery tag."""
        return f"{self.fetch_id}-{self.id}"

    @classmethod
    def from_tag(cls, tag: str) -> UnackedMessageRef:
        fetch_id, number = tag.split("-")
        return cls(int(fetch_id), int(number))


def encode_message_columns_and_content(
    message: KombuPayload, queue: str, now: float, copy: int = 0, keep_keys_s: int = wire.KEEP_KEYS_S
) -> EncodedMessage:
    """Return the columns, envelope and body of a kombu payload. `copy` numbers the queues that it is routed to."""
    if ATTEMPT in message["properties"]:
        properties = {name: value for name, value in message["properties"].items() if name != ATTEMPT}
        message = {**message, "properties": properties}
    row = payload_to_message_row(message, queue, now)
    body = encode_body(row.body)
    columns = MessageColumns(
        queue=queue,
        priority=int(row.priority),
        envelope_size=len(row.envelope),
        body_size=None if body is None else len(body),
        is_text=isinstance(row.body, str),
        due=row.due,
        ttl_s=None if row.expires is None else row.expires - now,
        task_id=row.task_id and escape_text_for_postgres(row.task_id),
        task=row.task and escape_text_for_postgres(row.task),
    )
    if row.due is not None:
        columns.deferred_by, columns.first_sent = deferral_reason_and_send_time(message["headers"])
    if row.once is not None:
        columns.once = receipt_of_key(wire.stored_key(row.once), copy)
        columns.once_s = wire.key_lifetime_s(row.once, keep_keys_s)
    return EncodedMessage(columns, row.envelope, body)


def receipt_of_key(key: str, copy: int = 0) -> str:
    """Return the UUID under which an idempotency key is stored."""
    return hash_to_uuid(f"once {copy} {key}")


def deferral_reason_and_send_time(headers: dict[str, Any]) -> tuple[str | None, float | None]:
    """Return why a worker has deferred a delayed task, and when it was first sent or its countdown ended.

    Any other delayed task counts as sent at its ETA, because `due` is cleared when it becomes ready.
    """
    message = TaskMessage(headers=headers)
    reason = message.blocked
    if reason not in DEFERRAL_REASONS:
        return None, message.due_at or None
    since_us = max(message.place or 0, message.was_due or 0)
    return reason, since_us / 1e6 if 0 < since_us < 2**63 else None


def encode_body(body: Body) -> bytes | None:
    return body.encode("utf-8", "surrogatepass") if isinstance(body, str) else body


def to_stored_row(row: TupleRow) -> StoredMessageRow:
    """Convert a row that starts with the `STORED_ROW_COLUMNS` columns."""
    body = row[9]
    if row[10] and body is not None:
        try:
            body = body.decode("utf-8", "surrogatepass")
        except UnicodeDecodeError:
            # The worker dead-letters a body that it cannot decode.
            body = row[9]
    return StoredMessageRow(row[0], row[1], row[2], row[3], row[4], row[5], row[6], row[7], row[8], body)


def escape_text_for_postgres(text: str) -> str:
    """Escape NUL characters and lone surrogates, which PostgreSQL's text cannot hold."""
    if text.isprintable():
        return text
    return text.encode("utf-8", "backslashreplace").decode().replace("\0", "\\0")


def hash_to_uuid(name: str) -> str:
    """Hash a name of any length into a value for a `uuid` column."""
    return hashlib.blake2b(name.encode("utf-8", "surrogatepass"), digest_size=16).hexdigest()


def message_ids_by_fetch(messages: Iterable[UnackedMessageRef]) -> dict[int, str]:
    """Return the message ids of each fetch as an array literal, for `celeriac_ack` and `celeriac_requeue`."""
    ids: defaultdict[int, list[int]] = defaultdict(list)
    for fetch_id, number in messages:
        ids[fetch_id].append(number)
    return {fetch_id: to_postgres_array_literal(numbers) for fetch_id, numbers in ids.items()}


def to_postgres_array_literal(numbers: Iterable[int]) -> str:
    """Format integers as an array, which is much faster than psycopg's adaptation of a list."""
    return "{" + ",".join(map(str, numbers)) + "}"


def to_json(value: object) -> str:
    return msgspec.json.encode(value).decode()
