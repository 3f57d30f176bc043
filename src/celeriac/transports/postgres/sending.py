"""Publishing to PostgreSQL. Each send is one atomic statement, and is stored once however often it is retried."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from celeriac.transports.postgres.rows import (
    ATTEMPT,
    MessageColumns,
    encode_message_columns_and_content,
    hash_to_uuid,
    to_json,
)
from celeriac.transports.postgres.schema import clock_offset_sql
from celeriac.transports.sending import (
    BlockingQueueFull,
    OutgoingMessage,
    find_queues_matching_bindings,
    queue_full_error,
    retry_while_queue_full,
)

if TYPE_CHECKING:
    from celeriac.transports.postgres.transport import Transport

#: Counting a queue is slow if it is long. After a count, a sender may therefore fill this share of the free room
#: without counting again, for this many seconds.
_UNCOUNTED_SHARE, _UNCOUNTED_S = 0.01, 1.0
#: How long a count's position is used to start the next count.
_POSITION_KEPT_S = 60.0

_SEND = "SELECT {schema}.celeriac_send($1, $2)"
#: Converts the due times of the request from the sender's clock to the server's.
_SEND_DELAYED = f"""
SELECT {{schema}}.celeriac_send(jsonb_set($1::jsonb, ARRAY['messages'], (
    SELECT jsonb_agg(
        item || jsonb_build_object('due', (item->>'due')::float8 + {clock_offset_sql("$1::jsonb->>'now'")})
        ORDER BY number
    )
    FROM jsonb_array_elements($1::jsonb->'messages') WITH ORDINALITY AS messages (item, number)
)), $2)
"""
#: A retry that finds its receipt writes nothing, so it would be confirmed before a synchronous standby has the first
#: attempt. Writing an expired receipt makes it wait.
_WAIT_FOR_STANDBY = "WITH filler AS (INSERT INTO {schema}.celeriac_receipts VALUES (gen_random_uuid(), 0)) "

#: The queues of a message, each with its TTL. A reply must expire even if its queue is deleted during the send.
Route = dict[str, float | None]


class _BoundedQueueCount(NamedTuple):
    """The last measured length of a queue with `max_length`, and how many messages may be sent before recounting."""

    counted_at: float
    allowance: int
    position: object


class MessageWriter:
    """Stores one kombu connection's messages and notifies their consumers.

    The server keeps a receipt for each send. After a failure the send's id stays attached to its messages, so that
    the server recognizes them if they are published again. The next send deletes the receipt of a confirmed one.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._counts: dict[str, _BoundedQueueCount] = {}
        self._confirmed: str | None = None

    def send(self, outgoing: Sequence[OutgoingMessage]) -> None:
        """Store all messages or none, waiting if a blocking queue is full.

        Raises:
            QueueFull: If a queue is full.
            Unroutable: If no queue is bound for a message.
            BrokerError: If the server is unavailable or rejects the statement.
        """
        routes = self._find_destination_queues(outgoing)
        queues = {queue for route in routes for queue in route}
        if queues:
            retry_while_queue_full(
                lambda: self._insert_messages(outgoing, routes), self._transport.room_patience_s
            )
            self._transport.notify_queue_consumers(queues)

    def _find_destination_queues(self, outgoing: Sequence[OutgoingMessage]) -> list[Route]:
        bindings = {
            exchange: self._transport.database.execute_if_tables_exist(
                "SELECT b.routing_key, b.queue, e.type, q.message_ttl_s FROM (SELECT %s::text AS name) AS wanted"
                " LEFT JOIN {schema}.celeriac_exchanges AS e ON e.name = wanted.name"
                " LEFT JOIN {schema}.celeriac_bindings AS b ON b.exchange = wanted.name"
                " LEFT JOIN {schema}.celeriac_queues AS q ON q.name = b.queue",
                (exchange,),
            )
            for exchange in {message.exchange for message in outgoing if message.exchange}
        }
        routes: list[Route] = []
        for message in outgoing:
            if not message.exchange:
                routes.append({message.routing_key: None})
                continue
            rows = bindings[message.exchange]
            kind = message.type or (rows[0][2] if rows else None) or "direct"
            queues = find_queues_matching_bindings(
                message, kind, [row[:2] for row in rows if row[1] is not None]
            )
            routes.append({queue: next(row[3] for row in rows if row[1] == queue) for queue in queues})
        return routes

    def _insert_messages(self, outgoing: Sequence[OutgoingMessage], routes: Sequence[Route]) -> None:
        earlier = _find_unconfirmed_send(outgoing)
        attempt = earlier or (os.urandom(16).hex(), 1, len(outgoing))
        receipt = hash_to_uuid(f"send {attempt[0]} {attempt[1]}")
        now, bounds = self._transport.clock.wall(), self._transport.queue_bounds
        messages: list[MessageColumns] = []
        content: list[bytes] = []
        adds: Counter[str] = Counter()
        for message, route in zip(outgoing, routes, strict=True):
            for copy, queue in enumerate(route):
                columns, envelope, body = encode_message_columns_and_content(
                    message.message, queue, now, copy
                )
                if columns.ttl_s is None:
                    columns.ttl_s = route[queue]
                messages.append(columns)
                content += (envelope, body or b"")
                if queue in bounds and bounds[queue].get("max_length") and message.is_subject_to_max_length:
                    adds[queue] += 1
        request: dict[str, Any] = {
            "receipt": receipt,
            "confirmed": self._confirmed,
            "messages": messages,
            "now": now,
        }
        if limits := self._queue_length_limits_to_check(adds):
            request["limits"] = limits
        if not any(message.is_persistent for message in outgoing):
            request["transient"] = True
        is_delayed = any(columns.due is not None for columns in messages)
        statement = (_WAIT_FOR_STANDBY if earlier else "") + (_SEND_DELAYED if is_delayed else _SEND)
        try:
            encoded_reply = self._transport.database.fetch_value_creating_tables(
                statement, to_json(request), b"".join(content)
            )
        except BaseException:
            for message in outgoing:
                message.message["properties"][ATTEMPT] = attempt
            raise
        # The receipt of a retried send stays until it expires, because the first attempt may still be on its way.
        self._confirmed = None if earlier else receipt
        reply = msgspec.json.decode(encoded_reply)
        for queue, count in reply["lengths"].items():
            room = bounds[queue]["max_length"] - count["length"] - adds[queue]
            self._counts[queue] = _BoundedQueueCount(time.monotonic(), int(room * _UNCOUNTED_SHARE), count)
        if queue := reply.get("full"):
            full = queue_full_error(queue, reply["lengths"][queue]["length"], bounds[queue]["max_length"])
            raise BlockingQueueFull(full) if bounds[queue].get("when_full", "block") == "block" else full
        if earlier:
            for message in outgoing:
                message.message["properties"].pop(ATTEMPT, None)

    def _queue_length_limits_to_check(self, adds: Counter[str]) -> dict[str, Any]:
        limits = {}
        for queue, number in adds.items():
            count = self._counts.get(queue)
            age_s = time.monotonic() - count.counted_at if count else _POSITION_KEPT_S
            if count and age_s < _UNCOUNTED_S and number <= count.allowance:
                self._counts[queue] = count._replace(allowance=count.allowance - number)
                continue
            limits[queue] = {
                "max_length": self._transport.queue_bounds[queue]["max_length"],
                "adds": number,
                "position": count.position if count and age_s < _POSITION_KEPT_S else None,
            }
        return limits


def _find_unconfirmed_send(outgoing: Sequence[OutgoingMessage]) -> tuple[str, int, int] | None:
    """Return the id, number and size of the unconfirmed send of exactly these messages, if there was one."""
    attempt = outgoing[0].message["properties"].get(ATTEMPT)
    if not isinstance(attempt, tuple) or attempt[2:] != (len(outgoing),):
        return None
    is_shared = all(message.message["properties"].get(ATTEMPT) == attempt for message in outgoing)
    return attempt if is_shared else None
