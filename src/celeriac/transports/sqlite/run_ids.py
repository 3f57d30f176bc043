"""The `RunIdStore` of the SQLite broker. A run id is a receipt, whose key starts with the task id."""

lazy from kombu.connection import Connection

lazy from celeriac.transports.sqlite.channel import Channel

_OF_TASK = "FROM receipts WHERE key BETWEEN ? AND ? AND length(key) = ?"
_LOWEST, _HIGHEST = "0" * 16, "f" * 16


class SQLiteRunIds:
    """Stores run ids through a kombu connection. They expire with the other receipts."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    @property
    def _channel(self) -> Channel:
        channel: Channel = self._connection.default_channel
        return channel

    def read(self, queue: str, task_id: str) -> set[str]:
        with self._channel.store.read_connection() as db:
            return {key[-16:] for (key,) in db.execute(f"SELECT key {_OF_TASK}", _key_range(task_id))}

    def add(self, queue: str, task_id: str, run_id: str) -> None:
        now = self._connection.transport.clock.wall()
        self._write("INSERT OR IGNORE INTO receipts VALUES (?, ?)", _key(task_id, run_id), now)

    def remove(self, queue: str, task_id: str, run_id: str) -> bool:
        return self._write("DELETE FROM receipts WHERE key = ?", _key(task_id, run_id)) > 0

    def clear(self, queue: str, task_id: str) -> None:
        self._write(f"DELETE {_OF_TASK}", *_key_range(task_id))

    def _write(self, statement: str, *values: str | float) -> int:
        # A task that takes the whole machine down must find its run id afterwards.
        with self._channel.store.write_transaction(synced=True) as db:
            return int(db.execute(statement, values).rowcount)


def _key(task_id: str, run_id: str) -> str:
    return f"runs:{task_id}:{run_id}"


def _key_range(task_id: str) -> tuple[str, str, int]:
    lowest = _key(task_id, _LOWEST)
    return lowest, _key(task_id, _HIGHEST), len(lowest)
