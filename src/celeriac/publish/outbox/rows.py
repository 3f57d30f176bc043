"""The rows of the outbox: what each contains, which deployment it belongs to, and how a sender writes it."""

import time
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from itertools import batched
from typing import Any

from sqlalchemy import ColumnElement, LargeBinary, Table, func, or_

from celeriac.message import TaskMessage
from celeriac.message.codec import encode_record
from celeriac.plan import Plan
from celeriac.publish.fallback import SCHEDULE_CHANGE
from celeriac.redaction import redacted_url

type Row = dict[str, object]
#: Executes a statement with `:name` parameters, and returns its rows, if it has any.
type Execute = Callable[[str, Mapping[str, object]], Sequence[Sequence[Any]]]

_COLUMNS = ("written_at", "task", "task_id", "payload")
_ROWS_PER_STATEMENT = 100
#: The last field of a payload names its deployment. A column would need a migration of the application's table.
_OWNER_FIELD = b',"deployment":"'
_DIGEST_CHARS = 8
#: The field's value, its closing quote, the end of the object, and one more byte.
_AFTER_FIELD_BYTES = 2 * _DIGEST_CHARS + 3


def owner_of(plan: Plan) -> tuple[bytes, bytes]:
    """Return digests of a plan's name and of its broker. A rename or a move keeps one of them."""
    broker = redacted_url(plan.broker)
    if broker.startswith("sqlite"):
        broker += str(plan.folder)
    return _digest(f"{plan.name}/{plan.environment or ''}"), _digest(broker)


def _digest(text: str) -> bytes:
    return sha256(text.encode()).hexdigest()[:_DIGEST_CHARS].encode()


def to_row(message: TaskMessage, owner: tuple[bytes, bytes], called_at: float | None = None) -> Row:
    """Return the row for an encoded message."""
    field = _OWNER_FIELD + b"".join(owner) + b'"}'
    if message.content_type == SCHEDULE_CHANGE:
        payload = message.body.removesuffix(b"}") + field + b" "
    else:
        payload = encode_record([message]).removesuffix(b"}]") + field + b"]"
    return {
        "written_at": called_at or time.time(),
        "task": message.name if message.is_task else None,
        "task_id": message.id if message.is_task else None,
        "payload": payload,
    }


def is_row_of(plan: Plan, table: Table) -> ColumnElement[bool]:
    """Return the SQL for whether a row belongs to a plan's deployment. One from release 0.9 belongs to any."""
    payload = table.c.payload

    def part(bytes_from_end: int, length: int) -> ColumnElement[bytes]:
        return func.substr(payload, func.length(payload) - (bytes_from_end - 1), length, type_=LargeBinary)

    name, broker = owner_of(plan)
    return or_(
        part(_AFTER_FIELD_BYTES + len(_OWNER_FIELD), len(_OWNER_FIELD)).is_distinct_from(_OWNER_FIELD),
        part(_AFTER_FIELD_BYTES, _DIGEST_CHARS) == name,
        part(_AFTER_FIELD_BYTES - _DIGEST_CHARS, _DIGEST_CHARS) == broker,
    )


def quote_table(schema: str, name: str) -> str:
    """Return a table's name for a statement with `:name` parameters."""
    quoted_schema = schema.replace('"', '""').replace(":", "\\:")
    return f'"{quoted_schema}".{name}'


def insert_rows(execute: Execute, table: str, rows: Sequence[Row], lease_sql: str | None = None) -> list[int]:
    """Insert rows in the caller's transaction.

    Args:
        lease_sql: If given, the value of the column `trouble`. Only then are the ids returned, which needs a privilege.
    """
    ids: list[int] = []
    for chunk in batched(rows, _ROWS_PER_STATEMENT):
        tuples = []
        values: Row = {}
        for number, row in enumerate(chunk):
            parameters = ", ".join(f":{column}_{number}" for column in _COLUMNS)
            tuples.append(f"({parameters}, {lease_sql or 'NULL'})")
            values |= {f"{column}_{number}": row[column] for column in _COLUMNS}
        statement = f"INSERT INTO {table} ({', '.join(_COLUMNS)}, trouble) VALUES {', '.join(tuples)}"  # noqa: S608
        if lease_sql is not None:
            statement += " RETURNING id"
        ids += sorted(returned[0] for returned in execute(statement, values))
    return ids
