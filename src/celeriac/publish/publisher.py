"""The publisher, which sends every task, schedule and dead letter: claim, encode, admit and publish.

It encodes exactly as kombu's producer does, and waits for the broker's confirmation. A failed send is retried on a new
connection until the deadline. After that, its `UnsentMessageHandler` spools the messages or raises an error. A send has
one deadline, which includes its wait for a pooled connection and its requests to the coordination store. Only the
messages that continue a running task have none: see `continuations`.
"""

from __future__ import annotations

import random
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from threading import get_ident
from typing import TYPE_CHECKING, Any

from kombu.entity import Exchange, maybe_delivery_mode
from kombu.exceptions import OperationalError
from kombu.messaging import Producer

from celeriac.compat.kombu import PublishRelay, is_wrapped
from celeriac.errors import BrokerUnavailable, QueueFull, SendingError
from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import is_retry
from celeriac.message.codec import ForwardedBody
from celeriac.message.keys import IdempotencyKey, note_published
from celeriac.payloads import payload_store_of
from celeriac.plan.brokers import connection_capabilities
from celeriac.publish.admission import (
    ATTEMPTS_PER_DEADLINE,
    UPDATE_KEY,
    Admission,
    CallMerged,
    HeldCall,
    Publication,
)
from celeriac.publish.batching import OnPublished, body_bytes, publish_batch, split_into_batches
from celeriac.publish.continuations import Continuation, find_continued_request
from celeriac.publish.fallback import (
    CURRENT_OUTBOX_BLOCK,
    SpoolOrRaiseFallback,
    UnsentMessageHandler,
    is_in_outbox_block,
)
from celeriac.publish.large_calls import serialize_or_store
from celeriac.publish.naming import name_call
from celeriac.publish.validation import ValidatingProducer, is_task_message, max_message_size
from celeriac.runtime import flow_of, keep_keys_s
from celeriac.security import message_guard_of
from celeriac.system.deadlines import deadline, time_left_s, transfer_time_s
from celeriac.transports.confirmed import PartlyRejected
from celeriac.transports.driver import DeduplicatingChannel
from celeriac.transports.host_clock import clock_offset, stamp_sender_clock
from celeriac.transports.registry import driver_of, measure_clock_offset

if TYPE_CHECKING:
    from celery import Celery

#: The publisher that is collecting a batch in the current context.
COLLECTING: ContextVar[Publisher | None] = ContextVar("celeriac-collecting", default=None)
#: The default publish options. They are shared, because a large batch would otherwise hold a copy for each message.
_DEFAULT_PUBLISH_ARGUMENTS: dict[str, Any] = {"mandatory": False, "immediate": False}
#: The minimum retry delay. kombu's policy starts with none, which would overload a failing server.
_PAUSE_S = 0.05
#: An attempt gets at least this share of the deadline, however long the earlier steps have taken.
_MIN_ATTEMPT_SHARE = 0.1
_KEYS_PER_REQUEST = 1000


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
        super().__init__(connection, auto_declare=True)  # type: ignore[no-untyped-call]
        self.deadline_s = deadline_s
        self.fallback = fallback
        self.max_size_bytes = max_message_size(app)
        self._serialize_or_store = None
        if (payloads := payload_store_of(app)) is not None:
            # Half of the limit leaves room for headers and encryption.
            over = payloads.settings.over
            over = min(over, self.max_size_bytes // 2) if self.max_size_bytes else over
            self._serialize_or_store = partial(serialize_or_store, app, over_bytes=over)
        self._blocking = blocking
        self._released_keys_s = min(keep_keys_s(app), wire.IN_FLIGHT_S)
        self._guard = message_guard_of(app)
        flow = flow_of(app)
        self.admission: Admission | None = None if flow is None else flow.admission
        #: The longest time that a call of the next send has spent on its claim.
        self._claimed_s = 0.0
        client = self.connection
        # A `SharedPublisher` sends for other tasks, and its callers repeat a failed send themselves.
        self._continues_tasks = isinstance(fallback, SpoolOrRaiseFallback)
        self._detour = cache(partial(driver_of(client).create_detour, app))
        broker = connection_capabilities(client)
        # A failed write to a local file is reported as not sent.
        self._can_be_in_doubt = broker.has_server
        # Only a server recognizes a repeated send, and a fallback broker does not know what the preferred one has.
        recognizes_repeats = broker.stores_once and broker.has_server and not client.alt
        # kombu's transports get Celery's messages.
        self._may_store_twice = broker.settles_for_slots and not recognizes_repeats
        self._retryable_errors: tuple[type[Exception], ...] = (
            OperationalError,
            *client.recoverable_connection_errors,
            *client.recoverable_channel_errors,
        )
        self._collected: list[TaskMessage] | None = None
        self._collected_ids: set[str] = set()
        self._merged_callbacks: list[OnPublished] = []
        self._collected_events: list[TaskMessage] | None = None
        self._open_batch: Any = None
        self._nested_uses = 0
        self._collecting_thread_id = 0
        default_exchange: Any = self.exchange
        self._default_mode = default_exchange.delivery_mode

    def publish(self, *args: Any, **options: Any) -> None:
        """Publish a message. If a library such as Sentry has wrapped kombu's method, the wrapper sees the call."""
        if not is_wrapped(Producer, "publish"):
            self._publish_message(*args, **options)
            return
        # kombu would retry by itself, and would take the other two for properties of the message.
        own = {
            name: options.pop(name) for name in ("retry", "retry_policy", "chord", "done") if name in options
        }
        relay: Any = PublishRelay(self, partial(self._publish_message, **own))
        relay.publish(*args, **options)

    def _publish_message(  # noqa: PLR0912 - every task is sent through it, so it avoids further calls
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
        """Send a message, or add it to the open batch. This accepts kombu's arguments, and two more.

        `chord` is the body of the chord whose header includes the task. `done` is called once the broker has
        accepted the message, or its whole batch.
        """
        exchange = exchange or self.exchange
        if isinstance(exchange, Exchange):
            mode = delivery_mode or exchange.delivery_mode
            exchange = exchange.name
        else:
            mode = delivery_mode or self._default_mode
        if type(mode) is not int or not mode:
            mode = maybe_delivery_mode(mode)
        properties["delivery_mode"] = mode
        if expiration is not None:
            properties["expiration"] = str(int(expiration * 1000))
        reply_to = properties.get("reply_to")
        if reply_to is not None and not isinstance(reply_to, str):
            properties["reply_to"] = reply_to.name
        arguments = _DEFAULT_PUBLISH_ARGUMENTS
        if mandatory or immediate:
            arguments = {"mandatory": mandatory, "immediate": immediate}
        if timeout is not None or confirm_timeout is not None:
            arguments = {**arguments, "timeout": timeout, "confirm_timeout": confirm_timeout}
        if headers is None:
            headers = {}
        if routing_key is None:
            routing_key = self.routing_key
        if compression is None:
            compression = self.compression

        message = TaskMessage(
            body, content_type, content_encoding, headers, properties, priority,
            exchange, routing_key, declare or (), arguments, chord, done,
        )  # fmt: skip
        name_call(message, may_be_stored_twice=self._may_store_twice)
        if self.admission is not None and wire.has_limit_key(message.headers):
            self._send_limited(self.admission, message, serializer, compression, retry, retry_policy or {})
            return
        if message.headers.get("eta") or message.headers.get("expires"):
            self._stamp_clock(message)
        self.encode_message(message, serializer, compression)
        # A control command must not wait for the end of a batch, because its caller may be waiting for a reply.
        if self._collected is not None and message.is_task:
            self._collected.append(message)
        elif self._collected_events is not None and not message.is_task:
            self._collected_events.append(message)
        else:
            self.send([message], retry, retry_policy or {}, is_limited=False, is_one_batch=True)
            if done is not None:
                done()

    def _send_limited(
        self,
        admission: Admission,
        message: TaskMessage,
        serializer: str | None,
        compression: str | None,
        retry: bool,
        policy: dict[str, Any],
    ) -> None:
        """Claim, encode and send a task under flow control. Raise `CallMerged` if another task stands for it."""

        def encode(message: TaskMessage) -> None:
            self._stamp_clock(message)
            self.encode_message(message, serializer, compression)

        if update_key := UPDATE_KEY.get():
            update_key(message)
        original = message.copy()
        signalled = message.headers
        # A transaction may be rolled back, which would leave a claim behind.
        is_unsent = self._collected_ids.__contains__ if CURRENT_OUTBOX_BLOCK.get() is None else None
        started_at = time.monotonic()
        merged = admission.claim(message, is_unsent, started_at + self.deadline_s - self.waited_s)
        self._claimed_s = max(self._claimed_s, time.monotonic() - started_at)
        messages = [message] if merged is None or message.merged_into is None else []
        if original.merge == "new" and message.merge == "held":
            merged = merged or CallMerged(message.id)
            message.held_call = HeldCall(original, signalled, merged, encode)
        try:
            if messages:
                encode(message)
        except Exception:
            admission.release(messages, self._start_send())
            raise
        if self._collected is None:
            self.send(messages, retry, policy)
            if message.done is not None:
                message.done()
            if messages and message.id == original.id:
                return
        elif messages:
            self._collected.append(message)
            self._collected_ids.add(message.id)
        elif message.done is not None:
            self._merged_callbacks.append(message.done)
        if merged is not None:
            raise merged

    def _stamp_clock(self, message: TaskMessage) -> None:
        """Record this host's clock in a task whose `eta` or `expires` a worker would compare with its own."""
        connection = self.connection
        started_at = time.monotonic()
        if not (message.is_task and any(map(message.headers.get, driver_of(connection).host_timed_headers))):
            return
        if self.is_overflow or is_in_outbox_block():
            offset = clock_offset(connection, None)  # A transaction must not wait for the broker.
        else:
            with deadline(self.deadline_s / ATTEMPTS_PER_DEADLINE):
                offset = measure_clock_offset(connection, message.queue)
            if (spent_s := time.monotonic() - started_at) > _PAUSE_S:
                self.waited_s += spent_s
        stamp_sender_clock(message, offset)

    def encode_message(self, message: TaskMessage, serializer: str | None, compression: str | None) -> None:
        """Validate, serialize, encrypt, sign and compress a message. Only "x-" headers may change afterwards."""
        if self._serialize_or_store is not None and message.is_task and not message.content_type:
            message.body = self._serialize_or_store(
                message, serializer or self.serializer or "json", compression
            )
        body = message.body
        content_type = message.content_type
        content_encoding = message.content_encoding
        if type(body) is ForwardedBody:
            content_type = body.content_type
            content_encoding = body.content_encoding
            compression = body.compression
            body = body.data
        if self._guard is not None and is_task_message(body, message.headers):
            body, content_type, content_encoding, compression = self._guard.protect_outgoing(
                body,
                message.headers,
                message.properties,
                serializer=serializer or self.serializer,
                content_type=content_type,
                content_encoding=content_encoding,
                compression=compression,
                payload=message.body,
            )
        message.body, message.content_type, message.content_encoding = self.encode(
            body, serializer, content_type, content_encoding, compression, message.headers
        )

    def send(
        self,
        messages: list[TaskMessage],
        retry: bool,
        policy: dict[str, Any],
        *,
        is_limited: bool = True,
        is_one_batch: bool = False,
    ) -> None:
        """Admit encoded messages, and publish those that may run.

        Args:
            is_limited: False if none of the messages has a key.
            is_one_batch: Whether to publish plain messages as one batch, whatever their size.
        """
        give_up_at = self._start_send() if self.waited_s or self._claimed_s else 0.0
        admission = self.admission
        # The tasks of a transaction are admitted after it has committed.
        if (
            admission is not None
            and (is_limited or admission.bounded_queues)
            and CURRENT_OUTBOX_BLOCK.get() is None
        ):
            give_up_at = give_up_at or self._start_send()
            if any(message.key is not None for message in messages) or (
                admission.bounded_queues and admission.has_blocked_tasks(messages, give_up_at)
            ):
                admission.admit(messages, self._publication(len(messages), retry, policy, give_up_at))
                return
        batches = [messages] if is_one_batch and messages else split_into_batches(messages)
        self.publish_batches_with_retries(batches, retry, policy, give_up_at)

    def _publication(self, count: int, retry: bool, policy: dict[str, Any], give_up_at: float) -> Publication:
        def publish(messages: Sequence[TaskMessage], in_doubt: bool) -> None:
            ends_at = min(give_up_at, time.monotonic() + self.deadline_s)
            self.publish_batches_with_retries(split_into_batches(messages), retry, policy, ends_at, in_doubt)

        give_up_at += self.deadline_s * (count // 100)
        return Publication(publish, self.fallback, give_up_at)

    @contextmanager
    def collect_batch(self, policy: dict[str, Any] | None = None) -> Iterator[None]:
        """Collect the tasks that are published in the block, and send them in batches when it ends.

        Inside the block, the pool returns this publisher, so chains and chords within a group join the batch. If
        the block raises an exception, nothing is sent. Nested blocks are part of the outermost one.
        """
        if self._collected is not None:
            yield
            return
        collected: list[TaskMessage] = []
        self._collecting_thread_id = get_ident()
        self._collected = collected
        before = COLLECTING.get()
        COLLECTING.set(self)
        try:
            yield
        except Exception:
            if self.admission is not None and self._collected_ids:
                self.admission.release(collected, self._start_send())
            raise
        finally:
            COLLECTING.set(before)
            self._collected_ids = set()
            self._collected = None
            callbacks = self._merged_callbacks
            self._merged_callbacks = []
        self.send(collected, True, policy or {})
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
        batch = self._open_batch
        self._open_batch = None
        try:
            if batch is not None:
                batch.__exit__(exc_type, exc, traceback)
        finally:
            self.release()  # type: ignore[no-untyped-call]

    def send_stored_messages(self, batch: Sequence[TaskMessage]) -> None:
        """Send messages from the spool or the outbox, without retrying. Plain ones stay one batch."""
        if any(message.reserved or message.is_dead_letter for message in batch):  # These need no admission.
            self.publish_batches_with_retries([list(batch)], False, {})
        else:
            self.send(list(batch), False, {}, is_one_batch=True)

    def release_keys(self, keys: Sequence[IdempotencyKey]) -> None:
        """Let idempotency keys expire soon. See `message.keys`. After a failure, they keep their whole lifetime."""
        if not keys or self.is_overflow:
            return
        try:
            if isinstance(channel := self.channel, DeduplicatingChannel):
                for start in range(0, len(keys), _KEYS_PER_REQUEST):
                    channel.expire_keys(keys[start : start + _KEYS_PER_REQUEST], self._released_keys_s)
        except Exception:  # Each client library has its own errors, and the send itself has succeeded.
            self._drop_failed_connection()

    def publish_batches_with_retries(
        self,
        waiting: list[list[TaskMessage]],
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
        request = find_continued_request(waiting) if self._continues_tasks else None
        if request is None:
            self._publish_until_deadline(waiting, retry, policy, give_up_at, in_doubt, self.fallback)
            return
        assert isinstance(self.fallback, SpoolOrRaiseFallback)
        continuation = Continuation(request, self.fallback, self._detour)
        continuation.send(
            lambda is_unsure: self._publish_until_deadline(
                waiting, True, policy, 0.0, in_doubt or is_unsure, continuation
            )
        )

    def _publish_until_deadline(  # noqa: PLR0912, PLR0915
        self,
        waiting: list[list[TaskMessage]],
        retry: bool,
        policy: dict[str, Any],
        give_up_at: float,
        in_doubt: bool,
        fallback: UnsentMessageHandler,
    ) -> None:
        """Publish and remove the `waiting` batches, and pass those that remain at the deadline to `fallback`."""
        sent: list[TaskMessage] = []
        tries = 0
        was_queue_missing = False
        while waiting:
            batch = waiting[0]
            if not in_doubt and fallback.store_instead_of_publishing(batch):
                sent += waiting.pop(0)
                continue
            if self.is_overflow:
                self.is_overflow = False
                fallback.handle_unsent(_pool_exhausted_error(), sent=sent, left=waiting, in_doubt=in_doubt)
                return
            started_at = time.monotonic()
            is_sending = False
            is_late = bool(give_up_at)
            if not is_late:
                give_up_at = started_at + time_left_s(self.deadline_s)
            try:
                if is_late:
                    attempt_s = max(give_up_at - started_at, self.deadline_s * _MIN_ATTEMPT_SHARE)
                    with deadline(attempt_s):
                        channel = self.channel
                        is_sending = True
                        publish_batch(channel, batch, self._declare_entity)
                else:  # The connection's own timeouts fit an attempt that has the whole deadline.
                    channel = self.channel
                    is_sending = True
                    publish_batch(channel, batch, self._declare_entity)
            except PartlyRejected as refused:
                rejected_indexes = set(refused.places)
                sent += [message for index, message in enumerate(batch) if index not in rejected_indexes]
                waiting[0] = [batch[index] for index in refused.places]
                # A queue that is still being created can reject messages too.
                was_queue_missing |= refused.lacks_queue
                may_wait = self._should_wait_and_retry_rejected(refused, waiting[0]) or was_queue_missing
                if may_wait and time.monotonic() < give_up_at:
                    time.sleep(_PAUSE_S)
                    continue
                if refused.lacks_queue:
                    outage = OperationalError(str(refused))
                    fallback.handle_unsent(outage, sent=sent, left=waiting, in_doubt=False)
                    return
                full = _queue_full_error(refused, waiting[0][0].queue)
                waiting[0] = _handle_full_queue(fallback, full, waiting, "", sent)
            except QueueFull as full:
                waiting[0] = _handle_full_queue(fallback, full, waiting, full.queue, sent)
            except self._retryable_errors as error:
                tries += 1
                if tries == 1 and is_sending:
                    # A stale connection must not use up the deadline with the time that was allowed for the size.
                    allowed_s = min(transfer_time_s(body_bytes(batch)), time.monotonic() - started_at)
                    started_at += allowed_s
                    give_up_at += allowed_s
                is_refusal = isinstance(error, BrokerUnavailable) and error.is_refusal
                if is_sending and not in_doubt:
                    in_doubt = self._can_be_in_doubt and not is_refusal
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
                note_published(batch)
                sent += batch
                waiting[0] = []
            if not waiting[0]:
                waiting.pop(0)
                give_up_at = 0.0
                in_doubt = False

    def _start_send(self) -> float:
        """Return the monotonic deadline of the send that starts now, less the time that it has already waited."""
        spent_s = self.waited_s + self._claimed_s
        self.waited_s = 0.0
        self._claimed_s = 0.0
        return time.monotonic() + time_left_s(self.deadline_s - spent_s)

    def _should_wait_and_retry_rejected(
        self, refused: PartlyRejected, messages: Sequence[TaskMessage]
    ) -> bool:
        if refused.lacks_queue:
            # Make the next attempt declare the queue again.
            self.connection.declared_entities.clear()
        return refused.lacks_queue or self._all_queues_block_when_full(messages)

    def _all_queues_block_when_full(self, messages: Sequence[TaskMessage]) -> bool:
        # A retry continues accepted work, so it waits for room instead of being rejected.
        return all(message.queue in self._blocking or is_retry(message.headers) for message in messages)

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
            self.maybe_declare(entity)  # type: ignore[no-untyped-call]

    def _drop_failed_connection(self) -> None:
        """Drop a failed connection without the closing handshake, which a frozen broker would not answer."""
        connection = self.connection
        connection.collect(socket_timeout=0.1)
        self.revive(connection)  # type: ignore[no-untyped-call]


def _handle_full_queue(
    fallback: UnsentMessageHandler,
    error: QueueFull,
    waiting: list[list[TaskMessage]],
    queue: str,
    sent: list[TaskMessage],
) -> list[TaskMessage]:
    """Call `UnsentMessageHandler.on_queue_full`.

    Spooled messages will run, so a later error must report them as sent.
    """
    remaining = fallback.on_queue_full(error, queue, sent=sent, left=waiting)
    sent += [message for message in waiting[0] if not queue or message.queue == queue]
    return remaining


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
    delay_s: float = min(start + interval_step * (tries - 1), interval_max)
    return max(delay_s, _PAUSE_S) * random.uniform(0.8, 1.0)  # noqa: S311
