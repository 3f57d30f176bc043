"""The publishing side of a PostgreSQL channel: queues, exchanges and bindings."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, override
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError

from celeriac.internals.python import cached_property
from celeriac.message.keys import IdempotencyKey
from celeriac.transports.postgres.database import SLOW_TIMEOUT_S, BrokerDatabase
from celeriac.transports.postgres.rows import receipt_of_key
from celeriac.transports.postgres.schema import NOW, PLANS_EXCHANGE
from celeriac.transports.sql import SqlChannel
lazy from celeriac.transports.postgres.transport import Transport

#: The number of messages that a purge deletes in one transaction.
_PURGE_BATCH_SIZE = 20_000
_FIND_KEYS = """
SELECT position FROM unnest(%s::uuid[]) WITH ORDINALITY AS wanted (key, position)
JOIN {schema}.celeriac_receipts USING (key)
"""
_EXPIRE_KEYS = f"""
UPDATE {{schema}}.celeriac_receipts SET expires = {NOW} + %s
WHERE key = ANY(%s::uuid[]) AND set_config('synchronous_commit', 'off', true) IS NOT NULL
"""
#: Redeclaring an unchanged permanent queue writes nothing. For a temporary one, it restarts the expiry.
_DECLARE_QUEUE = f"""
INSERT INTO {{schema}}.celeriac_queues (name, message_ttl_s, unused_ttl_s, auto_delete)
SELECT %(name)s, %(message_ttl_s)s::float8, %(unused_ttl_s)s::float8, %(auto_delete)s WHERE NOT EXISTS (
    SELECT FROM {{schema}}.celeriac_queues WHERE name = %(name)s AND unused_ttl_s IS NULL
        AND %(unused_ttl_s)s IS NULL AND message_ttl_s IS NOT DISTINCT FROM %(message_ttl_s)s
)
ON CONFLICT (name) DO UPDATE
SET message_ttl_s = excluded.message_ttl_s, unused_ttl_s = excluded.unused_ttl_s, used = {NOW}
"""
_COUNT_READY_AND_DUE = f"""
SELECT (SELECT count(*) FROM {{schema}}.celeriac_messages WHERE queue = %(queue)s AND owner IS NULL AND due IS NULL)
    + (SELECT count(*) FROM {{schema}}.celeriac_messages WHERE queue = %(queue)s AND due <= (SELECT {NOW}))
"""


class LazyQueueDeclareReply:
    """The reply to a declaration. It counts the messages only on demand, because that is slow for a long queue."""

    consumer_count = 0

    def __init__(self, queue: str, count: Callable[[str], int]) -> None:
        self.queue = queue
        self._count = count

    @cached_property
    def message_count(self) -> int:
        return self._count(self.queue)

    def __iter__(self) -> Iterator[str | int]:
        return iter((self.queue, self.message_count, self.consumer_count))

    def __getitem__(self, index: Any) -> Any:
        return self.queue if index == 0 else tuple(self)[index]


class PublishingChannel(SqlChannel):
    """Publishes messages, and stores exchanges, queues and bindings in the database."""

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self.database: BrokerDatabase = connection.database
        self._sender = connection.writer

    def ensure_tables(self) -> None:
        """Create the broker's tables, unless they exist."""
        self.database.has_tables(create=True)

    def find_used_keys(self, keys: Sequence[IdempotencyKey]) -> list[IdempotencyKey]:
        """See `DeduplicatingChannel`."""
        rows = self.database.execute_if_tables_exist(_FIND_KEYS, ([receipt_of_key(key) for _, key in keys],))
        return [keys[position - 1] for (position,) in rows]

    def expire_keys(self, keys: Sequence[IdempotencyKey], after_s: int) -> None:
        """See `DeduplicatingChannel`."""
        self.database.execute_if_tables_exist(
            _EXPIRE_KEYS, (after_s, [receipt_of_key(key) for _, key in keys])
        )

    # Declaring.

    @override
    def exchange_declare(
        self,
        exchange: str | None = None,
        type: str = "direct",
        *args: Any,
        **kwargs: Any,
    ) -> None:
        super().exchange_declare(exchange, type, *args, **kwargs)
        self.database.execute_creating_tables(
            "INSERT INTO {schema}.celeriac_exchanges VALUES (%s, %s) ON CONFLICT DO NOTHING",
            (exchange or f"amq.{type or 'direct'}", type or "direct"),
        )

    @override
    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        if not (if_unused and self.get_table(exchange)):
            self.database.execute_if_tables_exist(
                "WITH unbound AS (DELETE FROM {schema}.celeriac_bindings WHERE exchange = %(name)s)"
                " DELETE FROM {schema}.celeriac_exchanges WHERE name = %(name)s",
                {"name": exchange},
            )
        self.state.exchanges.pop(exchange, None)

    @override
    def queue_declare(self, queue: str | None = None, passive: bool = False, **kwargs: Any) -> Any:
        name = queue or f"amq.gen-{uuid4()}"
        if not passive:
            self._new_queue(name, **kwargs)
            return LazyQueueDeclareReply(name, self._size)
        declared = queue_declare_ok_t(name, self._size(name), 0)
        query = "SELECT 1 FROM {schema}.celeriac_queues WHERE name = %s"
        is_known = declared.message_count or self.database.execute_if_tables_exist(query, (name,))
        if not (is_known or self.count_waiting(name)):
            raise ChannelError(f"NOT_FOUND - no queue {name!r}", (50, 10), "Channel.queue_declare", "404")
        return declared

    @override
    def _new_queue(self, queue: str, **kwargs: Any) -> None:
        arguments = kwargs.get("arguments") or {}
        if max_length := arguments.get("x-max-length"):
            self.connection.queue_bounds.setdefault(queue, {"max_length": max_length, "when_full": "reject"})
        values = {"name": queue, **self._queue_expiry_columns(kwargs)}
        self.connection.declare_and_remember(queue, None, _DECLARE_QUEUE, values)

    @override
    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", *_: object, **__: object
    ) -> None:
        binding = (exchange or "amq.direct", routing_key or "", queue)
        statement = "INSERT INTO {schema}.celeriac_bindings VALUES (%s, %s, %s) ON CONFLICT DO NOTHING"
        self.connection.declare_and_remember(queue, binding, statement, binding)

    @override
    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", *_: object, **__: object
    ) -> None:
        binding = (exchange or "amq.direct", routing_key or "", queue)
        self.connection.declarations.get(queue, {}).pop(binding, None)
        self.database.execute_if_tables_exist(
            "DELETE FROM {schema}.celeriac_bindings WHERE (exchange, routing_key, queue) = (%s, %s, %s)",
            binding,
        )

    @override
    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: object
    ) -> None:
        readers = "SELECT 1 FROM {schema}.celeriac_consumers WHERE %s = ANY(queues)"
        if (if_empty and self.count_waiting(queue)) or (
            if_unused and self.database.execute_if_tables_exist(readers, (queue,))
        ):
            return
        self.connection.declarations.pop(queue, None)
        self.database.execute_if_tables_exist(
            "SELECT * FROM {schema}.celeriac_delete_queue(%s)", (queue,), timeout_s=SLOW_TIMEOUT_S
        )

    @override
    def list_bindings(self) -> list[tuple[str, str, str]]:
        return self.database.execute_if_tables_exist(
            "SELECT queue, exchange, routing_key FROM {schema}.celeriac_bindings WHERE exchange <> %s",
            (PLANS_EXCHANGE,),
        )

    @override
    def get_table(self, exchange: str) -> list[tuple[str, str, str]]:
        return [(key, "", queue) for queue, name, key in self.list_bindings() if name == exchange]

    def queue_names(self) -> list[str]:
        """Return the names of the queues that are declared or have messages."""
        query = "SELECT name FROM {schema}.celeriac_queues UNION SELECT DISTINCT queue FROM {schema}.celeriac_messages"
        return sorted(
            name for (name,) in self.database.execute_if_tables_exist(query, timeout_s=SLOW_TIMEOUT_S)
        )

    @override
    def _size(self, queue: str) -> int:
        # Like kombu's, this omits the tasks that are waiting for their countdown.
        rows = self.database.execute_if_tables_exist(_COUNT_READY_AND_DUE, {"queue": queue})
        return rows[0][0] if rows else 0

    def count_waiting(self, queue: str) -> int:
        """Count a queue's ready and delayed messages."""
        rows = self.database.execute_if_tables_exist(
            "SELECT count(*) FROM {schema}.celeriac_waiting WHERE queue = %s", (queue,)
        )
        return rows[0][0] if rows else 0

    @override
    def _purge(self, queue: str) -> int:
        statement, purged = "SELECT * FROM {schema}.celeriac_purge(%s, %s)", 0
        while True:
            rows = self.database.execute_if_tables_exist(
                statement, (queue, _PURGE_BATCH_SIZE), timeout_s=SLOW_TIMEOUT_S
            )
            last = rows[0][0] if rows else 0
            purged += last
            # Workers may have fetched a few of the selected messages meanwhile.
            if last < _PURGE_BATCH_SIZE / 2:
                return purged

    # Publishing.

    def wake_consumers(self, queues: Iterable[str]) -> None:
        """Notify the consumers of messages that another connection has committed."""
        self.connection.notify_queue_consumers(queues)
