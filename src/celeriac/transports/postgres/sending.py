"""Publishing to PostgreSQL. Each send is one atomic statement, and is stored once however often it is retried."""

import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from celeriac.events import emit
from celeriac.system.deadlines import discount_own_work
from celeriac.system.forks import ProcessLocal
from celeriac.transports.deferred import (
    MAX_DEFERRED_BYTES,
    DeferredFollowUps,
    DeferredSend,
    find_deferring_backend,
)
from celeriac.transports.driver import GATE
from celeriac.transports.message_rows import to_payload
from celeriac.transports.payload import KombuPayload
from celeriac.transports.postgres.pacing import BurstDetector
from celeriac.transports.postgres.parking import GatedSender, Stored
from celeriac.transports.postgres.rows import (
    ATTEMPT,
    EncodedMessage,
    SendRequest,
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
lazy from celeriac.coordination.permits import SharedTransaction, TransactionGate
lazy from celeriac.message import TaskMessage
lazy from celeriac.transports.postgres.transport import Transport

#: Counting a queue is slow if it is long. After a count, a sender may therefore fill this share of the free room
#: without counting again, for this many seconds.
_UNCOUNTED_SHARE, _UNCOUNTED_S = 0.01, 1.0
#: How long a count's position is used to start the next count.
_POSITION_KEPT_S = 60.0
#: The server cannot reject a deferred follow-up for a queue name of this length.
_MAX_DEFERRED_QUEUE_NAME = 255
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


class _BoundedQueueCount(NamedTuple):
    """The last measured length of a queue with `max_length`, and how many messages may be sent before recounting."""

    counted_at: float
    allowance: int
    position: object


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
        self.follow_ups = ProcessLocal(
            lambda: DeferredFollowUps(self._store_follow_ups, transport.database.url.at)
        )
        self._gated = GatedSender(transport.database)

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
        if any(routes):
            started_at = time.monotonic()
            queues = retry_while_queue_full(
                lambda: self._insert_messages(outgoing, routes), self._transport.room_patience_s
            )
            is_burst = self._bursts.record_send(started_at, time.monotonic(), time.process_time())
            self._transport.notifier.notify(self._transport.database, queues, is_burst=is_burst)
        elif is_heartbeat:
            self._unmonitored_until = time.monotonic() + _UNMONITORED_S

    def _defer_if_follow_up(self, outgoing: Sequence[OutgoingMessage]) -> bool:
        if (backend := find_deferring_backend(outgoing, self._transport.database.pool)) is None:
            return False
        message, queue = outgoing[0], outgoing[0].routing_key
        if (
            ATTEMPT in message.message["properties"]
            or (
                message.is_subject_to_max_length
                and self._transport.queue_bounds.get(queue, {}).get("max_length")
            )
            or not (queue.isprintable() and len(queue) <= _MAX_DEFERRED_QUEUE_NAME)
        ):
            return False
        encoded = self._encode(message.message, queue, self._transport.clock.wall())
        if len(encoded.envelope) + len(encoded.body or b"") > MAX_DEFERRED_BYTES:
            return False
        self.follow_ups.get().add(encoded, backend)
        return True

    def _store_follow_ups(self, batch: Sequence[EncodedMessage], attempt: DeferredSend) -> None:
        receipt = hash_to_uuid(f"send {attempt.sender} {attempt.number}")
        request = self._build_request(receipt, batch, {}, is_retry=attempt.is_retry)
        if attempt.along is None:
            self._transport.database.fetch_value_creating_tables(*request)
        else:
            attempt.along(*request)
        self._confirm(receipt, is_retry=attempt.is_retry)
        self._transport.notify_queue_consumers({item.columns.queue for item in batch})

    def insert_in_transaction(self, session: SharedTransaction, messages: Sequence[TaskMessage]) -> None:
        """Add accepted tasks to their queues in the caller's transaction, without a notification.

        The transaction raises `BrokerError` if the statement fails.
        """
        now, receipt = self._transport.clock.wall(), os.urandom(16).hex()
        batch = [self._encode(to_payload(item), item.queue, now) for item in messages]
        # A transaction is never repeated, so the statement deletes its own receipt.
        request = self._build_request(receipt, batch, {"confirmed": receipt}, is_retry=False)
        self._transport.database.add_to_transaction(session, *request)

    def _encode(self, payload: KombuPayload, queue: str, now: float, copy: int = 0) -> EncodedMessage:
        return encode_message_columns_and_content(payload, queue, now, copy, self._transport.keep_keys_s)

    def _build_request(
        self, receipt: str, batch: Sequence[EncodedMessage], options: dict[str, object], *, is_retry: bool
    ) -> SendRequest:
        messages = [item.columns for item in batch]
        request = {
            "receipt": receipt,
            "confirmed": self._confirmed,
            "messages": messages,
            "now": self._transport.clock.wall(),
            **options,
        }
        is_delayed = any(columns.due is not None for columns in messages)
        query = (_WAIT_FOR_STANDBY if is_retry else "") + (_SEND_DELAYED if is_delayed else _SEND)
        contents = b"".join(part for item in batch for part in (item.envelope, item.body or b""))
        return self._transport.database.qualify(query), to_json(request), contents

    def _confirm(self, receipt: str, *, is_retry: bool) -> None:
        # The receipt of a retried send stays until it expires, because the first attempt may still be on its way.
        self._confirmed = None if is_retry else receipt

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

    def _insert_messages(  # noqa: PLR0912 - every task is sent through it, so it avoids further calls
        self, outgoing: Sequence[OutgoingMessage], routes: Sequence[Route]
    ) -> set[str]:
        """Store the messages, and return the queues that have received any."""
        earlier = _find_unconfirmed_send(outgoing)
        attempt = earlier or (os.urandom(16).hex(), 1, len(outgoing))
        receipt = hash_to_uuid(f"send {attempt[0]} {attempt[1]}")
        now = self._transport.clock.wall()
        bounds = self._transport.queue_bounds
        batch: list[EncodedMessage] = []
        gates: dict[int, TransactionGate] = {}
        adds: Counter[str] = Counter()
        encoding_since = time.monotonic()
        for message, route in zip(outgoing, routes, strict=True):
            payload = message.message
            if (gate := payload.get(GATE)) is not None:
                gates[len(batch)] = gate
                payload = {**payload, "headers": gate.headers}
            for copy, queue in enumerate(route):
                encoded = self._encode(payload, queue, now, copy)
                if encoded.columns.ttl_s is None:
                    encoded.columns.ttl_s = route[queue]
                batch.append(encoded)
                is_bounded = queue in bounds and bounds[queue].get("max_length")
                if is_bounded and message.is_subject_to_max_length:
                    adds[queue] += 1
        if len(batch) > 1:
            discount_own_work(encoding_since)

        options: dict[str, object] = {}
        if limits := self._queue_length_limits_to_check(adds):
            options["limits"] = limits
        if not any(message.is_persistent for message in outgoing):
            options["transient"] = True
        build = partial(self._build_request, receipt, options=options, is_retry=bool(earlier))
        try:
            if gates:
                earlier_receipt = receipt if earlier else None
                encoded_reply, batch = self._send_gated(batch, gates, build, earlier_receipt, bool(limits))
            else:
                encoded_reply = self._transport.database.fetch_value_creating_tables(*build(batch))
        except BaseException:
            for message in outgoing:
                message.message["properties"][ATTEMPT] = attempt
            raise
        self._confirm(receipt, is_retry=bool(earlier))
        self._check_lengths(encoded_reply, adds)
        if earlier:
            for message in outgoing:
                message.message["properties"].pop(ATTEMPT, None)
        return {item.columns.queue for item in batch}

    def _send_gated(
        self,
        batch: list[EncodedMessage],
        gates: Mapping[int, TransactionGate],
        build: Callable[[Sequence[EncodedMessage]], SendRequest],
        earlier_receipt: str | None,
        may_be_full: bool,
    ) -> Stored:
        """Apply the gates. If that fails and no message must wait for its gate, leave the limits to the workers."""
        outcome = self._gated.send(batch, gates, build, earlier_receipt, may_be_full)
        if isinstance(outcome, Stored):
            return outcome
        if any(gate.can_wait for gate in gates.values()):
            raise outcome.error
        if outcome.was_attempted:
            emit("flow", "limit.blind", task=batch[min(gates)].columns.task, error=outcome.error.message)
        return Stored(self._transport.database.fetch_value_creating_tables(*build(batch)), batch)

    def _check_lengths(self, encoded_reply: bytes, adds: Counter[str]) -> None:
        """Remember the lengths that a send has counted, and raise if it has found a queue full."""
        reply, bounds = msgspec.json.decode(encoded_reply), self._transport.queue_bounds
        for queue, count in reply["lengths"].items():
            room = bounds[queue]["max_length"] - count["length"] - adds[queue]
            self._counts[queue] = _BoundedQueueCount(time.monotonic(), int(room * _UNCOUNTED_SHARE), count)
        if queue := reply.get("full"):
            full = queue_full_error(queue, reply["lengths"][queue]["length"], bounds[queue]["max_length"])
            if bounds[queue].get("when_full", "block") == "block":
                raise BlockingQueueFull(full)
            raise full

    def _queue_length_limits_to_check(self, adds: Counter[str]) -> dict[str, dict[str, object]]:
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
