"""Publishing to PostgreSQL. Each send is one atomic statement, and is stored once however often it is retried."""

from __future__ import annotations

import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from celeriac.errors import BrokerError, ResultsError, ResultsUnavailable
from celeriac.system.forks import ProcessLocal
from celeriac.transports.attached_results import JointResultStore
from celeriac.transports.follow_ups import find_continued_task
from celeriac.transports.postgres.pacing import BurstDetector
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
#: The limits within which the server cannot reject a deferred follow-up for its content.
_MAX_DEFERRED_BYTES, _MAX_DEFERRED_QUEUE_NAME = 65_536, 255
#: How long a worker drops its heartbeat events, without asking the server, after finding no monitor for one.
_UNMONITORED_S = 7.0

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
#: A message's columns, envelope and body.
EncodedMessage = tuple[MessageColumns, bytes, bytes | None]
#: Runs a query with its parameters, and stores results in the same statement.
_Along = Callable[[str, Sequence[object]], object]


class _BoundedQueueCount(NamedTuple):
    """The last measured length of a queue with `max_length`, and how many messages may be sent before recounting."""

    counted_at: float
    allowance: int
    position: object


class _FollowUps:
    """The retries and chain steps of one process that have not been stored yet.

    Attributes:
        unconfirmed: The receipt and the messages of the send that is in progress or has failed.
    """

    def __init__(self) -> None:
        self.waiting: deque[EncodedMessage] = deque()
        self.unconfirmed: tuple[str, list[EncodedMessage]] | None = None
        self.lock = threading.RLock()


class MessageWriter:
    """Stores one kombu connection's messages and notifies their consumers.

    The server keeps a receipt for each send. After a failure the send's id stays attached to its messages, so that
    the server recognizes them if they are published again. The next send deletes the receipt of a confirmed one.

    If a worker's results are in the same database, it stores the follow-ups of a batch of tasks and their results
    with one commit.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._counts: dict[str, _BoundedQueueCount] = {}
        self._confirmed: str | None = None
        self._unmonitored_until = 0.0
        self._bursts = BurstDetector()
        self._follow_ups = ProcessLocal(_FollowUps)

    def send(self, outgoing: Sequence[OutgoingMessage]) -> None:
        """Store all messages or none, waiting if a blocking queue is full.

        Raises:
            QueueFull: If a queue is full.
            Unroutable: If no queue is bound for a message.
            BrokerError: If the server is unavailable or rejects the statement.
        """
        if self._defer_if_follow_up(outgoing):
            return
        is_heartbeat = len(outgoing) == 1 and _is_heartbeat_event(outgoing[0])
        if is_heartbeat and time.monotonic() < self._unmonitored_until:
            return
        routes = self._find_destination_queues(outgoing)
        queues = {queue for route in routes for queue in route}
        if queues:
            started_at = time.monotonic()
            retry_while_queue_full(
                lambda: self._insert_messages(outgoing, routes), self._transport.room_patience_s
            )
            is_burst = self._bursts.record_send(started_at, time.monotonic(), time.process_time())
            self._transport.notifier.notify(self._transport.database, queues, is_burst=is_burst)
        elif is_heartbeat:
            self._unmonitored_until = time.monotonic() + _UNMONITORED_S

    def _defer_if_follow_up(self, outgoing: Sequence[OutgoingMessage]) -> bool:
        task = find_continued_task(outgoing)
        can_defer = None if task is None else getattr(task.backend, "can_defer_writes_to", None)
        if can_defer is None or not can_defer(self._transport.database.pool):
            return False
        message, queue = outgoing[0], outgoing[0].routing_key
        if (
            message.exchange
            or ATTEMPT in message.message["properties"]
            or (
                message.is_subject_to_max_length
                and self._transport.queue_bounds.get(queue, {}).get("max_length")
            )
            or not (queue.isprintable() and len(queue) <= _MAX_DEFERRED_QUEUE_NAME)
        ):
            return False
        columns, *_ = encoded = encode_message_columns_and_content(
            message.message, queue, self._transport.clock.wall()
        )
        if columns.envelope_size + (columns.body_size or 0) > _MAX_DEFERRED_BYTES:
            return False
        self._follow_ups.get().waiting.append(encoded)
        task.backend.write_with_outcome(self._store_follow_ups)
        return True

    def _store_follow_ups(self, store: JointResultStore, outcomes: Sequence[Any]) -> bool:
        """Store the waiting follow-ups, and return whether the outcomes were stored with them."""
        follow_ups = self._follow_ups.get()
        with follow_ups.lock:
            if follow_ups.unconfirmed is not None:
                self._store_unconfirmed(follow_ups, *follow_ups.unconfirmed, is_retry=True)
            if batch := list(follow_ups.waiting.copy()):
                # Remove them last. A signal in between can then repeat a message, but cannot lose it.
                follow_ups.unconfirmed = os.urandom(16).hex(), batch
                for _ in batch:
                    follow_ups.waiting.popleft()
                along = partial(store.write_along, outcomes) if outcomes else None
                self._store_unconfirmed(follow_ups, *follow_ups.unconfirmed, is_retry=False, along=along)
            return bool(batch and outcomes)

    def _store_unconfirmed(
        self,
        follow_ups: _FollowUps,
        receipt: str,
        batch: Sequence[EncodedMessage],
        *,
        is_retry: bool,
        along: _Along | None = None,
    ) -> None:
        try:
            self._call_send(receipt, batch, {}, is_retry=is_retry, along=along)
        except (BrokerError, ResultsError) as error:
            raise ResultsUnavailable(
                "RESULT-036",
                f"results wait until the retries and chain steps of their tasks can be stored: {error.message}",
                at=self._transport.database.url.at,
                fix="check that the server is running, and that this user may write to the broker's tables",
            ) from error
        follow_ups.unconfirmed = None
        self._transport.notify_queue_consumers({columns.queue for columns, _, _ in batch})

    def _call_send(
        self,
        receipt: str,
        batch: Sequence[EncodedMessage],
        options: dict[str, Any],
        *,
        is_retry: bool,
        along: _Along | None = None,
    ) -> bytes:
        """Run `celeriac_send`. Return its reply, unless it runs `along` with results."""
        messages = [columns for columns, _, _ in batch]
        request = {
            "receipt": receipt,
            "confirmed": self._confirmed,
            "messages": messages,
            "now": self._transport.clock.wall(),
            **options,
        }
        is_delayed = any(columns.due is not None for columns in messages)
        query = (_WAIT_FOR_STANDBY if is_retry else "") + (_SEND_DELAYED if is_delayed else _SEND)
        values = to_json(request), b"".join(part or b"" for _, *content in batch for part in content)
        database, reply = self._transport.database, b""
        if along is None:
            reply = database.fetch_value_creating_tables(query, *values)
        else:
            along(database.qualify(query), values)
        # The receipt of a retried send stays until it expires, because the first attempt may still be on its way.
        self._confirmed = None if is_retry else receipt
        return reply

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
        batch: list[EncodedMessage] = []
        adds: Counter[str] = Counter()
        for message, route in zip(outgoing, routes, strict=True):
            for copy, queue in enumerate(route):
                columns, envelope, body = encode_message_columns_and_content(
                    message.message, queue, now, copy
                )
                if columns.ttl_s is None:
                    columns.ttl_s = route[queue]
                batch.append((columns, envelope, body))
                if queue in bounds and bounds[queue].get("max_length") and message.is_subject_to_max_length:
                    adds[queue] += 1
        options: dict[str, Any] = {}
        if limits := self._queue_length_limits_to_check(adds):
            options["limits"] = limits
        if not any(message.is_persistent for message in outgoing):
            options["transient"] = True
        try:
            encoded_reply = self._call_send(receipt, batch, options, is_retry=bool(earlier))
        except BaseException:
            for message in outgoing:
                message.message["properties"][ATTEMPT] = attempt
            raise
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


def _is_heartbeat_event(message: OutgoingMessage) -> bool:
    return message.routing_key == "worker.heartbeat" and bool(message.exchange) and not message.is_persistent
