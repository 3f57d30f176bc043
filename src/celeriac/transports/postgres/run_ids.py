"""The `RunIdStore` of the PostgreSQL broker. A run id is a receipt, whose key starts with a hash of the task id."""

import hashlib

lazy from kombu.connection import Connection
lazy from psycopg.rows import TupleRow

from celeriac.transports.driver import RUN_IDS_KEPT_S
from celeriac.transports.postgres.schema import NOW
lazy from celeriac.transports.postgres.channel import Channel

_OF_TASK = "FROM {schema}.celeriac_receipts WHERE key BETWEEN %s::uuid AND %s::uuid"
_ADD = f"INSERT INTO {{schema}}.celeriac_receipts VALUES (%s::uuid, {NOW} + %s) ON CONFLICT DO NOTHING"
_REMOVE = "DELETE FROM {schema}.celeriac_receipts WHERE key = %s::uuid RETURNING key"
_LOWEST, _HIGHEST = "0" * 16, "f" * 16


class PostgresRunIds:
    """Stores run ids through a kombu connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def read(self, queue: str, task_id: str) -> set[str]:
        rows = self._execute(f"SELECT key {_OF_TASK}", _key(task_id, _LOWEST), _key(task_id, _HIGHEST))
        return {key.hex[16:] for (key,) in rows}

    def add(self, queue: str, task_id: str, run_id: str) -> None:
        self._execute(_ADD, _key(task_id, run_id), RUN_IDS_KEPT_S)

    def remove(self, queue: str, task_id: str, run_id: str) -> bool:
        return bool(self._execute(_REMOVE, _key(task_id, run_id)))

    def clear(self, queue: str, task_id: str) -> None:
        self._execute(f"DELETE {_OF_TASK}", _key(task_id, _LOWEST), _key(task_id, _HIGHEST))

    def _execute(self, statement: str, *values: str | int) -> list[TupleRow]:
        channel: Channel = self._connection.default_channel
        return channel.database.execute_creating_tables(statement, values)


def _key(task_id: str, run_id: str) -> str:
    return hashlib.sha256(f"runs:{task_id}".encode()).hexdigest()[:16] + run_id
