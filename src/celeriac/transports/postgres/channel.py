"""The kombu channel of the PostgreSQL broker: consuming and acknowledging."""

import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

lazy from kombu.message import Message

from celeriac.errors import BrokerError, BrokerUnavailable
from celeriac.events import emit
from celeriac.transports.channel import LeasingChannel
from celeriac.transports.deferred import UnsentFollowUp
from celeriac.transports.message_rows import to_dead_letter
from celeriac.transports.postgres.delivery import FetchedMessage, PostgresDeliverer
from celeriac.transports.postgres.editing import MessageEditingChannel
from celeriac.transports.postgres.rows import (
    UnackedMessageRef,
    encode_body,
    message_ids_by_fetch,
    to_json,
    to_postgres_array_literal,
)
from celeriac.transports.postgres.sending import MessageWriter
lazy from celeriac.transports.postgres.transport import Transport

#: Replaces a message with its dead letter. A message that was consumed without acknowledgement has no row any more.
_DEAD_LETTER = """
WITH letter AS (
    INSERT INTO {schema}.celeriac_messages (queue, priority, lane, size, task_id, task)
    SELECT %(queue)s, 0, 0, %(size)s, %(task_id)s, %(task)s
    WHERE {schema}.celeriac_ack(%(held)s) = 1 OR %(is_deleted)s RETURNING id
)
INSERT INTO {schema}.celeriac_payloads SELECT id, %(is_text)s, %(envelope)s, %(body)s::bytea FROM letter
"""
#: A missing row was deleted by its next consumer if its id has been issued. Otherwise, the database was restored or
#: recreated. A role that may not read the sequence cannot tell.
_FIND_REQUEUED = """
SELECT held.claim, held.id, m.id IS NOT NULL OR held.id <= coalesce((
    SELECT last_value FROM pg_sequences WHERE schemaname = %s AND sequencename = 'celeriac_messages_id_seq'
), 0)
FROM unnest(%s::bigint[], %s::bigint[]) AS held (claim, id) LEFT JOIN {schema}.celeriac_messages AS m USING (id)
WHERE m.claim IS DISTINCT FROM held.claim
"""


class Channel(LeasingChannel[FetchedMessage, UnackedMessageRef], MessageEditingChannel):
    """A kombu channel of the PostgreSQL broker. All channels of a connection share its lease.

    Attributes:
        started: The messages whose tasks are running.
        needing_start_mark: The delivered messages whose loss raises their number only once their start is recorded.
    """

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        self.started: set[UnackedMessageRef] = set()
        self.needing_start_mark: set[UnackedMessageRef] = set()
        super().__init__(connection, **kwargs)
        self._delivery = PostgresDeliverer(self, connection.clock)

    # Consuming.

    @property
    def active_queues(self) -> list[str]:
        return self.consumed_queue_names

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Message], object],
        consumer_tag: str,
        **kwargs: Any,
    ) -> None:
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        self._delivery.allow_immediate_query()

    @property
    def next_due_time(self) -> float | None:
        """When the next fetch is due, or None while the channel cannot fetch."""
        can_fetch = self.consumed_queue_names and self._delivery.has_room
        return self._delivery.next_due_time if can_fetch else None

    def note_possible_new_messages(self, queue: str | None) -> bool:
        """Note that a queue, or any if it is None, may have new messages. Return whether to wake the event loop."""
        is_consumed = queue is None or queue in self.consumed_queue_names
        return is_consumed and self._delivery.schedule.record_notification(time.monotonic())

    def _fetch_one(self, queue: str, *, no_ack: bool) -> FetchedMessage | None:
        fetched = self._delivery.fetch_messages_and_send_acks(
            [] if no_ack else [queue], [queue] if no_ack else [], 1, 1
        )
        return fetched[0] if fetched else None

    def queue_length_for_limit_check(self, queue: str) -> int:
        """Return the number of a queue's ready and delayed messages."""
        return self.count_waiting(queue)

    def make_delayed_messages_ready(self, queue: str, at_most: int) -> int:
        self._delivery.allow_immediate_query()
        return super().make_delayed_messages_ready(queue, at_most)

    # Acknowledging.

    def held_message_for_tag(self, delivery_tag: str) -> UnackedMessageRef:
        return UnackedMessageRef.from_tag(delivery_tag)

    def set_started_mark(self, held: UnackedMessageRef) -> None:
        self.started.add(held)
        if held in self.needing_start_mark:
            self.needing_start_mark.discard(held)
            try:
                self.database.execute_creating_tables(
                    "UPDATE {schema}.celeriac_messages SET started = true WHERE claim = %s AND id = %s", held
                )
            except BrokerError as error:
                emit("broker", "broker.trouble", error=error.message)

    def clear_started_mark(self, held: UnackedMessageRef) -> None:
        self.started.discard(held)
        self.needing_start_mark.discard(held)

    def remove_acked(self, acked: Sequence[UnackedMessageRef]) -> int:
        """Delete acknowledged messages, and return how many this consumer still held."""
        query, request = "SELECT * FROM {schema}.celeriac_ack(%s)", to_json(message_ids_by_fetch(acked))
        return self.database.execute_creating_tables(query, (request,))[0][0]

    def adopt_follow_ups(self, entries: Sequence[UnsentFollowUp]) -> Callable[[], None]:
        writer: MessageWriter = self.connection.writer
        return writer.follow_ups.get().adopt(entries)

    def requeue(
        self, messages: Sequence[UnackedMessageRef], *, was_delivered: bool, crashes: int = 0
    ) -> None:
        """Requeue the messages that are still held, and add `crashes` to their counts."""
        requeued = self.database.execute_creating_tables(
            "SELECT * FROM {schema}.celeriac_requeue(%s, %s, %s)",
            (to_json(message_ids_by_fetch(messages)), was_delivered, crashes),
        )
        for held in messages:
            self.clear_started_mark(held)
        self._delivery.allow_immediate_query()
        self.connection.notify_queue_consumers(queue for (queue,) in requeued)

    def find_requeued(self, delivery_tags: Collection[str]) -> dict[str, bool]:
        columns = zip(*map(UnackedMessageRef.from_tag, delivery_tags), strict=True)
        rows = self.database.execute_creating_tables(
            _FIND_REQUEUED, (self.database.url.schema, *map(to_postgres_array_literal, columns))
        )
        return {
            UnackedMessageRef(fetch_id, number).tag: is_requeued for fetch_id, number, is_requeued in rows
        }

    def return_to_queue(self, messages: Sequence[UnackedMessageRef]) -> None:
        self.requeue(messages, was_delivered=True)

    def requeue_unstarted(self, messages: Sequence[UnackedMessageRef]) -> None:
        self.requeue(messages, was_delivered=False)

    def requeue_rejected(self, held: UnackedMessageRef) -> None:
        """Requeue a rejected message. If its task had started, this raises its delivery number."""
        self.requeue([held], was_delivered=True, crashes=int(held in self.started))

    def dead_letter(self, item: FetchedMessage, why: str) -> None:
        """Dead-letter a malformed message."""
        transport, (held, stored) = self.connection, item
        envelope, body, _ = to_dead_letter(stored, "postgresql", "malformed", why, transport.clock.wall())
        content = encode_body(body)
        values = {
            "queue": transport.letters_queue,
            "size": len(envelope) + len(content or b""),
            "task_id": stored.task_id,
            "task": stored.task,
            "held": to_json(message_ids_by_fetch([held])),
            "is_deleted": not held.fetch_id,
            "is_text": isinstance(body, str),
            "envelope": envelope,
            "body": content,
        }
        try:
            self.database.execute_creating_tables(_DEAD_LETTER, values)
        except BrokerUnavailable as error:
            if not held.fetch_id:
                raise
            # The message is requeued once the server is back, and the next consumer tries again.
            self.qos.append(None, held.tag)
            self.qos.reject(held.tag, requeue=True)
            emit("broker", "broker.trouble", error=error.message)
            return
        emit("broker", "broker.set_aside", queue=stored.queue, reason=why)
        transport.notify_queue_consumers([transport.letters_queue])

    @property
    def consumer_id(self) -> str:
        return str(self.lease.consumer) if self.lease is not None else ""
