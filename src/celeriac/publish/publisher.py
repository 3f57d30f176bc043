"""The publisher, which sends every task, schedule and dead letter.

It encodes exactly as kombu's producer does, and waits for the broker's confirmation. A failed send is retried on a new
connection until the deadline. After that, the publisher's `UnsentMessageHandler` spools the messages or raises an
error.

A send has one deadline, which includes its wait for a pooled connection and its requests to the coordination store.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from threading import get_ident
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from kombu.entity import Exchange, maybe_delivery_mode
from kombu.exceptions import OperationalError

from celeriac import wire
from celeriac.errors import BrokerUnavailable, QueueFull, SendingError
from celeriac.plan.brokers import connection_capabilities
from celeriac.publish.batching import EncodedMessage, OnPublished, publish_batch, split_into_batches
from celeriac.publish.confirmed import PartlyRejected
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK
from celeriac.publish.validation import ValidatingProducer, is_task_message, max_message_size
from celeriac.runtime import flow_of
from celeriac.security import message_guard_of
from celeriac.stores.deadlines import deadline, time_left_s

if TYPE_CHECKING:
    from celery import Celery

#: A deadline covers three timeouts of the connection: the first attempt's reply, a reconnect, and the retry's reply.
ATTEMPTS_PER_DEADLINE = 3
#: The publisher that is collecting a batch in the current context.
COLLECTING: ContextVar[Publisher | None] = ContextVar("celeriac-collecting", default=None)
#: The default publish options. They are shared, because a large batch would otherwise hold a copy for each message.
_DEFAULT_PUBLISH_ARGUMENTS: dict[str, Any] = {"mandatory": False, "immediate": False}
#: The minimum retry delay. kombu's policy starts with none, which would overload a failing server.
_PAUSE_S = 0.05
#: An attempt gets at least this share of the deadline, however long the earlier steps have taken.
_MIN_ATTEMPT_SHARE = 0.1
_NO_DEADLINE = nullcontext()


class UnsentMessageHandler(Protocol):
    """Handles the messages that the broker does not accept."""

    def store_instead_of_publishing(self, messages: Sequence[EncodedMessage]) -> bool:
        """Store messages in the outbox, or in the spool after a recent failure. Return False to publish them."""
        ...

    def handle_unsent(
        self,
        error: Exception,
        *,
        sent: Sequence[EncodedMessage],
        left: Sequence[Sequence[EncodedMessage]],
        in_doubt: bool,
    ) -> None:
        """Store the unsent messages, or raise an exception.

        `sent` has the messages that the broker accepted, and `left` the remaining batches. The first of those may
        have been stored without a confirmation.
        """
        ...

    def on_queue_full(
        self, error: Exception, step: Sequence[EncodedMessage], queue: str, *, sent: Sequence[EncodedMessage]
    ) -> list[EncodedMessage]:
        """Store the messages for a full queue and return the others, or raise an exception."""
        ...


class CallMerged(Exception):
    """Tells `apply_async` that its call was merged into another task, whose result it must return.

    Attributes:
        is_dropped: Whether the call was discarded instead, and has no result.
    """

    def __init__(self, task_id: str, *, is_dropped: bool = False) -> None:
        super().__init__(task_id)
        self.task_id = task_id
        self.is_dropped = is_dropped


class BrokerSendAttempt:
    """Publishes the messages of one send, which must end by the monotonic time `give_up_at`."""

    def __init__(self, publisher: Publisher, retry: bool, policy: dict[str, Any], give_up_at: float) -> None:
        self._publisher = publisher
        self._retry = retry
        self._policy = policy
        self.give_up_at = give_up_at

    def publish(self, messages: Sequence[EncodedMessage], *, in_doubt: bool = False) -> None:
        """Publish messages. `in_doubt` means that another store may already have accepted them."""
        give_up_at = min(self.give_up_at, time.monotonic() + self._publisher.deadline_s)
        self._publisher.publish_batches_with_retries(
            split_into_batches(messages), self._retry, self._policy, give_up_at, in_doubt
        )

    def handle_full_queue(
        self, error: QueueFull, messages: Sequence[EncodedMessage]
    ) -> Sequence[EncodedMessage]:
        """Spool the messages for a full queue and return the others, or raise the error."""
        return self._publisher.fallback.on_queue_full(error, messages, error.queue, sent=[])


class FlowAdmissionProtocol(Protocol):
    """The publisher's interface to flow control, for messages with a `wire.KEY` header or a bounded queue.

    Attributes:
        bounded_queues: The queues that have a `max_length`.
    """

    bounded_queues: frozenset[str]

    def bounded_queue_has_blocked_tasks(self, messages: Sequence[EncodedMessage], give_up_at: float) -> bool:
        """Return whether the messages' bounded queue has blocked tasks.

        If it has, even plain messages must go through `publish_or_park_messages`.
        """

    def add_flow_headers_and_claim_uniqueness(
        self,
        headers: dict[str, Any],
        properties: dict[str, Any],
        unsent: Callable[[str], bool] | None,
        give_up_at: float,
    ) -> tuple[dict[str, Any] | None, CallMerged | None]:
        """Add a call's flow-control headers and claim it if it is unique, before its message is encoded.

        Args:
            unsent: Whether the caller has collected a task id without sending it yet. None forbids claims.

        Returns:
            The headers to send, or None to send nothing. Also the task into which the call was merged, if any.
        """

    def publish_or_park_messages(
        self, messages: Sequence[EncodedMessage], delivery: BrokerSendAttempt
    ) -> None:
        """Publish the messages that may run, and store the others. After an error, nothing unsent is left behind."""

    def release_unsent_calls(self, messages: Sequence[Mapping[str, Any]], give_up_at: float) -> None:
        """Undo `add_flow_headers_and_claim_uniqueness` for the headers of calls that will not be sent."""


class Publisher(ValidatingProducer):
    """A kombu producer that keeps one channel for its whole lifetime.

    Sending raises `NotSent`, which is an `OperationalError`, or `QueueFull`.

    Attributes:
        pool: The pool that it came from.
        waited_s: How long the next send has waited for this publisher.
        is_overflow: Whether the pool had no publisher free in time. The next send then goes to the fallback.
    """

    pool: Any = None
    waited_s = 0.0
    is_overflow = False

    def __init__(
        self,
        app: Celery,
        connection: Any,
        deadline_s: float,
        fallback: UnsentMessageHandler,
        blocking: Collection[str] = (),
    ) -> None:
        """Create a publisher with the app's keys and limits. It waits for room in the `blocking` queues."""
        super().__init__(connection, auto_declare=True)
        self.deadline_s = deadline_s
        self.fallback = fallback
        self.max_size_bytes = max_message_size(app)
        self._blocking = blocking
        self._guard = message_guard_of(app)
        flow = flow_of(app)
        self.admission: FlowAdmissionProtocol | None = None if flow is None else flow.admission
        #: The longest time that a call of the next send has spent on its claim.
        self._claimed_s = 0.0
        client = self.connection
        # A write to a local file never has an unknown outcome.
        self._can_be_in_doubt = not connection_capabilities(client).is_file
        self._retryable_errors: tuple[type[Exception], ...] = (
            OperationalError,
            *client.recoverable_connection_errors,
            *client.recoverable_channel_errors,
        )
        self._collected: list[EncodedMessage] | None = None
        self._collected_ids: set[str] = set()
        self._merged_callbacks: list[OnPublished] = []
        self._collected_events: list[EncodedMessage] | None = None
        self._open_batch: Any = None
        self._nested_uses = 0
        self._collecting_thread_id = 0
        default_exchange: Any = self.exchange
        self._default_mode = default_exchange.delivery_mode

    def publish(  # noqa: PLR0912, PLR0915
        self,
        body: Any,
        routing_key: str | None = None,
        delivery_mode: Any = None,
        mandatory: bool = False,
        immediate: bool = False,
        priority: int = 0,
        content_type: str | None = None,
        content_encoding: str | None = None,
        serializer: str | None = None,
        headers: dict[str, Any] | None = None,
        compression: str | None = None,
        exchange: Any = None,
        retry: bool = False,
        retry_policy: dict[str, Any] | None = None,
        declare: Any = None,
        expiration: float | None = None,
        timeout: float | None = None,
        confirm_timeout: float | None = None,
        chord: Any = None,
        done: OnPublished | None = None,
        **properties: Any,
    ) -> None:
        """Publish a message. This accepts kombu's arguments, and two more.

        `chord` is the body of the chord whose header includes the task. `done` is called once the broker has
        accepted the message, or its whole batch.
        """
        headers = {} if headers is None else headers
        declare = [] if declare is None else declare
        exchange = exchange or self.exchange
        if isinstance(exchange, Exchange):
            name, mode = exchange.name, delivery_mode or exchange.delivery_mode
        else:
            name, mode = exchange, delivery_mode or self._default_mode
        properties["delivery_mode"] = mode if type(mode) is int and mode else maybe_delivery_mode(mode)
        if expiration is not None:
            properties["expiration"] = str(int(expiration * 1000))
        compression = self.compression if compression is None else compression
        reply_to = properties.get("reply_to")
        if reply_to is not None and not isinstance(reply_to, str):
            properties["reply_to"] = reply_to.name
        admission = self.admission if wire.KEY in headers else None
        merged: CallMerged | None = None
        if admission is not None:
            # A transaction may be rolled back, which would leave a claim behind.
            unsent = self._collected_ids.__contains__ if CURRENT_OUTBOX_BLOCK.get() is None else None
            started_at = time.monotonic()
            give_up_at = started_at + self.deadline_s - self.waited_s
            identified, merged = admission.add_flow_headers_and_claim_uniqueness(
                headers, properties, unsent, give_up_at
            )
            self._claimed_s = max(self._claimed_s, time.monotonic() - started_at)
            if merged is not None:
                headers[wire.MERGED_INTO] = merged.task_id
                if identified is None:
                    self._finish_call_merged_into_duplicate(merged, done)
            headers = identified or headers
        try:
            if self._guard is not None and is_task_message(body, headers):
                body, content_type, content_encoding, compression = self._guard.protect_outgoing(
                    body,
                    headers,
                    properties,
                    serializer=serializer or self.serializer,
                    content_type=content_type,
                    content_encoding=content_encoding,
                    compression=compression,
                )
            body, content_type, content_encoding = self.encode(
                body, serializer, content_type, content_encoding, compression, headers
            )
        except Exception:
            if admission is not None:
                admission.release_unsent_calls([headers], self._start_send())
            raise
        arguments: dict[str, Any] = _DEFAULT_PUBLISH_ARGUMENTS
        if mandatory or immediate:
            arguments = {"mandatory": mandatory, "immediate": immediate}
        if timeout is not None or confirm_timeout is not None:
            arguments = {**arguments, "timeout": timeout, "confirm_timeout": confirm_timeout}
        prepared = EncodedMessage(
            body,
            priority,
            content_type,
            content_encoding,
            headers,
            properties,
            name,
            self.routing_key if routing_key is None else routing_key,
            declare,
            arguments,
            chord,
            done,
        )
        # A control command must not be delayed until the end of a batch, because its caller may be waiting for a
        # reply.
        collected = self._collected if prepared.is_task else self._collected_events
        if collected is not None:
            collected.append(prepared)
            if admission is not None:
                self._collected_ids.add(headers["id"])
        else:
            self._admit_and_publish_batches([[prepared]], retry, retry_policy or {})
            if done is not None:
                done()
        if merged is not None:
            raise merged

    def _finish_call_merged_into_duplicate(self, merged: CallMerged, done: OnPublished | None) -> NoReturn:
        """End the send of a call that was merged into a duplicate. It must still send `after_task_publish`."""
        if self._collected is None:
            self._claimed_s = 0.0
        if done is not None:
            if self._collected is None:
                done()
            else:
                self._merged_callbacks.append(done)
        raise merged

    def encode_message(self, body: Any, **options: Any) -> EncodedMessage:
        """Return the task message that `publish` would send for these arguments."""
        before, admission = self._collected, self.admission
        self._collected, self.admission = [], None
        try:
            self.publish(body, **options)
            return self._collected[0]
        finally:
            self._collected, self.admission = before, admission

    @contextmanager
    def collect_batch(self, policy: dict[str, Any] | None = None) -> Iterator[None]:
        """Collect the tasks that are published in the block, and send them in batches when it ends.

        Inside the block, the pool returns this publisher, so chains and chords within a group join the batch. If
        the block raises an exception, nothing is sent. Nested blocks are part of the outermost one.
        """
        if self._collected is not None:
            yield
            return
        collected: list[EncodedMessage] = []
        self._collected, self._collecting_thread_id = collected, get_ident()
        before = COLLECTING.get()
        COLLECTING.set(self)
        try:
            yield
        except Exception:
            if self.admission is not None and self._collected_ids:
                self.admission.release_unsent_calls(
                    [message.headers for message in collected], self._start_send()
                )
            raise
        finally:
            COLLECTING.set(before)
            self._collected, self._collected_ids = None, set()
            callbacks, self._merged_callbacks = self._merged_callbacks, []
        self._admit_and_publish_batches(split_into_batches(collected), True, policy or {})
        self._collected_events = []
        try:
            for done in (*(message.done for message in collected), *callbacks):
                if done is not None:
                    done()
            other_messages = self._collected_events
        finally:
            self._collected_events = None
        if other_messages:
            # The events of the sent tasks are batched too.
            self.publish_batches_with_retries(split_into_batches(other_messages), True, policy or {})

    @property
    def is_collecting_batch_in_this_thread(self) -> bool:
        """Whether this thread is collecting a batch. A coroutine may still refer to one that has ended."""
        return self._collected is not None and self._collecting_thread_id == get_ident()

    def begin_batch(self) -> None:
        """Start collecting tasks. `__exit__` sends them, unless the block has failed."""
        self._open_batch = self.collect_batch()
        self._open_batch.__enter__()

    def join_current_batch(self) -> Publisher:
        """Return this publisher for a nested use, which must release it before the batch ends."""
        self._nested_uses += 1
        return self

    def __exit__(self, exc_type: Any, exc: Any, traceback: Any) -> None:
        if self._nested_uses:
            self._nested_uses -= 1
            return
        batch, self._open_batch = self._open_batch, None
        try:
            if batch is not None:
                batch.__exit__(exc_type, exc, traceback)
        finally:
            self.release()

    def send(self, messages: Sequence[EncodedMessage]) -> None:
        """Admit and publish messages that are already encoded."""
        self._admit_and_publish_batches(split_into_batches(messages), True, {})

    def send_stored_messages(self, batch: Sequence[EncodedMessage]) -> None:
        """Send messages from the spool or the outbox as one batch, without retrying."""
        if any(wire.RESERVED in message.headers for message in batch):
            self.publish_batches_with_retries(
                [list(batch)], False, {}
            )  # Their sender has already admitted them.
        else:
            self._admit_and_publish_batches([list(batch)], False, {})

    def publish_batches_with_retries(  # noqa: PLR0912, PLR0915
        self,
        waiting: list[list[EncodedMessage]],
        retry: bool,
        policy: dict[str, Any],
        give_up_at: float = 0.0,
        in_doubt: bool = False,
    ) -> None:
        """Publish batches of messages in order. Each batch is atomic if the broker supports that.

        Args:
            give_up_at: The monotonic deadline of the first batch, if it has already started.
            in_doubt: Whether the first batch may already have been accepted.
        """
        fallback = self.fallback
        sent: list[EncodedMessage] = []
        tries = 0
        while waiting:
            batch = waiting[0]
            if not in_doubt and fallback.store_instead_of_publishing(batch):
                waiting.pop(0)
                continue
            if self.is_overflow:
                self.is_overflow = False
                fallback.handle_unsent(_pool_exhausted_error(), sent=sent, left=waiting, in_doubt=in_doubt)
                return
            started_at = time.monotonic()
            # The connection's own timeouts fit an attempt that has the whole deadline.
            left_s = max(give_up_at - started_at, self.deadline_s * _MIN_ATTEMPT_SHARE) if give_up_at else 0.0
            give_up_at = give_up_at or started_at + time_left_s(self.deadline_s)
            is_sending = False
            try:
                with deadline(left_s) if left_s else _NO_DEADLINE:
                    channel = self.channel
                    is_sending = True
                    publish_batch(channel, batch, self._declare_entity)
            except PartlyRejected as refused:
                rejected_indexes = set(refused.places)
                sent += [message for index, message in enumerate(batch) if index not in rejected_indexes]
                waiting[0] = [batch[index] for index in refused.places]
                if (
                    self._should_wait_and_retry_rejected(refused, waiting[0])
                    and time.monotonic() < give_up_at
                ):
                    time.sleep(_PAUSE_S)
                    continue
                if refused.lacks_queue:
                    outage = OperationalError(str(refused))
                    fallback.handle_unsent(outage, sent=sent, left=waiting, in_doubt=False)
                    return
                full = _queue_full_error(refused, waiting[0][0].queue)
                waiting[0] = self._handle_full_queue(full, waiting[0], "", sent)
            except QueueFull as full:
                waiting[0] = self._handle_full_queue(full, batch, full.queue, sent)
            except self._retryable_errors as error:
                tries += 1
                is_refusal = isinstance(error, BrokerUnavailable) and error.is_refusal
                in_doubt = in_doubt or (is_sending and self._can_be_in_doubt and not is_refusal)
                self._drop_failed_connection()
                if not retry or self._should_stop_retrying(tries, started_at, give_up_at, policy):
                    fallback.handle_unsent(error, sent=sent, left=waiting, in_doubt=in_doubt)
                    return
                self.connection.maybe_switch_next()
                time.sleep(_retry_delay_s(tries, policy))
                continue
            except Exception as error:
                if isinstance(error, self.connection.connection_errors):
                    self._drop_failed_connection()
                if not sent:
                    raise
                fallback.handle_unsent(error, sent=sent, left=waiting, in_doubt=in_doubt)
                return
            else:
                sent += batch
                waiting[0] = []
            if not waiting[0]:
                waiting.pop(0)
                give_up_at, in_doubt = 0.0, False

    def _admit_and_publish_batches(
        self, waiting: list[list[EncodedMessage]], retry: bool, policy: dict[str, Any]
    ) -> None:
        give_up_at = self._start_send() if self.waited_s or self._claimed_s else 0.0
        # The tasks of a transaction are admitted after it has committed.
        admission = self.admission if CURRENT_OUTBOX_BLOCK.get() is None else None
        if admission is not None:
            has_limits = any(wire.KEY in message.headers for batch in waiting for message in batch)
            if has_limits or admission.bounded_queues:
                give_up_at = give_up_at or self._start_send()
                messages = [message for batch in waiting for message in batch]
                if has_limits or admission.bounded_queue_has_blocked_tasks(messages, give_up_at):
                    give_up_at += self.deadline_s * (len(messages) // 100)
                    admission.publish_or_park_messages(
                        messages, BrokerSendAttempt(self, retry, policy, give_up_at)
                    )
                    return
        self.publish_batches_with_retries(waiting, retry, policy, give_up_at)

    def _start_send(self) -> float:
        """Return the monotonic deadline of the send that starts now, less the time that it has already waited."""
        spent_s, self.waited_s, self._claimed_s = self.waited_s + self._claimed_s, 0.0, 0.0
        return time.monotonic() + time_left_s(self.deadline_s - spent_s)

    def _handle_full_queue(
        self, error: QueueFull, batch: list[EncodedMessage], queue: str, sent: list[EncodedMessage]
    ) -> list[EncodedMessage]:
        """Call `UnsentMessageHandler.on_queue_full`.

        Spooled messages will run, so a later error must report them as sent.
        """
        remaining = self.fallback.on_queue_full(error, batch, queue, sent=sent)
        sent += [message for message in batch if not queue or message.queue == queue]
        return remaining

    def _should_wait_and_retry_rejected(
        self, refused: PartlyRejected, messages: Sequence[EncodedMessage]
    ) -> bool:
        if refused.lacks_queue:
            # Make the next attempt declare the queue again.
            self.connection.declared_entities.clear()
        return refused.lacks_queue or self._all_queues_block_when_full(messages)

    def _all_queues_block_when_full(self, messages: Sequence[EncodedMessage]) -> bool:
        # A retry continues accepted work, so it waits for room instead of being rejected.
        return all(message.queue in self._blocking or message.headers.get("retries") for message in messages)

    def _should_stop_retrying(
        self, tries: int, started_at: float, give_up_at: float, policy: dict[str, Any]
    ) -> bool:
        max_retries = policy.get("max_retries")
        if max_retries is not None and tries > max_retries:
            return True
        # Assume that the next attempt takes as long as the last one.
        now = time.monotonic()
        return now + _retry_delay_s(tries, policy) + (now - started_at) > give_up_at

    def _declare_entity(self, channel: Any, entity: Any) -> None:
        declared = channel.connection.client.declared_entities
        if not (entity.can_cache_declaration and hash(entity) in declared):
            self.maybe_declare(entity)

    def _drop_failed_connection(self) -> None:
        """Drop a failed connection without the closing handshake, which a frozen broker would not answer."""
        connection = self.connection
        connection.collect(socket_timeout=0.1)
        self.revive(connection)


def _pool_exhausted_error() -> SendingError:
    return SendingError(
        "SEND-026",
        "every pooled connection to the broker stayed busy",
        fix="check that the broker is running and reachable, or raise Celery's broker_pool_limit",
    )


def _queue_full_error(refused: PartlyRejected, queue: str) -> QueueFull:
    return QueueFull(
        "SEND-005",
        f'queue "{queue}" is full: the broker refused {len(refused.places)} messages. They were not sent.',
        queue=queue,
        fix="send again later, start more workers, or raise max_length",
    )


def _retry_delay_s(tries: int, policy: dict[str, Any]) -> float:
    start, interval_step, interval_max = (
        policy.get(name, default)
        for name, default in (("interval_start", 0), ("interval_step", 0.2), ("interval_max", 1))
    )
    return max(min(start + interval_step * (tries - 1), interval_max), _PAUSE_S) * random.uniform(0.8, 1.0)  # noqa: S311
