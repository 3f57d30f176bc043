"""Receiving broadcasts, such as remote control commands and events, over Redis pub/sub."""

import socket
import time
from collections import deque
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from uuid import uuid4

from kombu.utils.encoding import bytes_to_str
from kombu.utils.json import loads
from redis import exceptions

from celeriac.connections.redis_errors import RedisErrorKind, classify_error
from celeriac.connections.redis_subscriber import Publication, Subscriber
from celeriac.errors import BrokerError
from celeriac.events import emit
from celeriac.internals.transports import consumer_callback_for_queue
from celeriac.system.forks import reset_after_fork
from celeriac.transports.payload import KombuPayload
from celeriac.transports.redis.errors import to_broker_error
lazy from celeriac.transports.redis.channel import LeasingChannel

#: The delay before a lost subscription is retried.
_RESUBSCRIBE_S = 1.0
#: How often a connection without input is checked.
_CHECK_EVERY_S = 0.5
_FAILURES = (exceptions.RedisError, OSError)
#: The routing keys of Celery's events. Without PSUBSCRIBE, a pattern is replaced by those that it matches.
_EVENT_KEYS = (
    *(f"worker.{name}" for name in ("online", "heartbeat", "offline")),
    *(f"task.{name}" for name in ("multi", "sent", "received", "started", "succeeded", "failed")),
    *(f"task.{name}" for name in ("rejected", "revoked", "retried")),
)


class BroadcastReceiver:
    """Receives the messages of a channel's fanout queues, and resubscribes after a lost connection."""

    def __init__(self, channel: LeasingChannel) -> None:
        self._channel = channel
        self._subscriber: Subscriber | None = None
        self._undelivered: deque[Publication] = deque()
        self._retry_at = 0.0
        #: When to read the connection next. The event loop resets this when the descriptor is readable.
        self.read_at = 0.0
        #: False once the server has refused PSUBSCRIBE.
        self._uses_patterns = True
        # A child's copy of the socket would keep it in the parent's epoll set after the parent has closed it.
        reset_after_fork(self, BroadcastReceiver.close)

    @property
    def socket(self) -> socket.socket | None:
        """The socket that becomes readable when a broadcast arrives, or None if not subscribed."""
        return None if self._subscriber is None else self._subscriber.socket

    def subscribe_to_fanout_queues(self) -> None:
        """Subscribe to the channel's fanout queues, and wait for the server's confirmation.

        If the server refuses because it is full, the subscription is retried later, so that a worker can drain it.

        Raises:
            BrokerError: If the subscription fails for another reason.
        """
        try:
            self._subscribe_by_pattern_or_name()
        except _FAILURES as error:
            coded = to_broker_error(error, self._channel.connection.at)
            if classify_error(error) is not RedisErrorKind.FULL:
                raise coded from error
            self._report_lost_connection(coded)

    def _subscribe_by_pattern_or_name(self) -> None:
        channel, self.read_at = self._channel, 0.0
        if self._subscriber is None:
            self._subscriber = Subscriber(channel.make_pool())
        topics = [
            topic for queue in channel.active_fanout_queues for topic in channel.pubsub_patterns_for(queue)
        ]
        if self._uses_patterns:
            try:
                self._subscriber.subscribe(patterns=self._add_prefix(topics))
            except exceptions.ResponseError as error:
                if classify_error(error) in (RedisErrorKind.AWAY, RedisErrorKind.FULL):
                    raise
            else:
                return
        self._subscriber.subscribe(self._add_prefix(_expand_patterns_to_channel_names(topics)))
        # Only now is it known that the server refuses patterns, and not every command.
        self._uses_patterns = False

    def _add_prefix(self, topics: Iterable[str]) -> list[bytes]:
        return [f"{self._channel.global_keyprefix}{topic}".encode() for topic in topics]

    def drop_unused_subscriptions(self) -> None:
        """Stop listening for the fanout queues that are no longer consumed."""
        if not self._channel.active_fanout_queues:
            self.close()
        elif self.socket is not None:
            self._try_to_subscribe()

    def deliver_received_broadcasts(self) -> int:
        """Deliver the broadcasts that have arrived, and return their number."""
        if (now := time.monotonic()) < self.read_at:
            return 0
        is_retry_due = now >= self._retry_at and self._channel.connection.reaches_server
        if self.socket is None and is_retry_due:
            self._try_to_subscribe()
        if self._subscriber is not None and self.socket is not None and not self._undelivered:
            try:
                self._undelivered.extend(self._subscriber.receive())
            except _FAILURES as error:
                self._report_lost_connection(to_broker_error(error, self._channel.connection.at))
        delivered = 0
        if not self._undelivered:
            self.read_at = now + _CHECK_EVERY_S
        while self._undelivered:
            delivered += self._deliver_broadcast(self._undelivered.popleft())
        return delivered

    def _try_to_subscribe(self) -> None:
        try:
            self.subscribe_to_fanout_queues()
        except BrokerError as error:
            self._report_lost_connection(error)

    def _report_lost_connection(self, error: BrokerError) -> None:
        self._retry_at = time.monotonic() + _RESUBSCRIBE_S
        emit("broker", "broker.trouble", error=f"remote control is unavailable: {error.message}")

    def _deliver_broadcast(self, publication: Publication) -> int:
        if publication.data is None:
            return 0
        channel = self._channel
        topic = publication.channel.decode(errors="replace").removeprefix(channel.global_keyprefix)
        if topic.startswith("/"):
            topic = topic.partition(".")[2]
        queue = channel.fanout_queue_for(topic.split("/", 1)[0])
        payload = _parse_broadcast(channel, publication.data)
        consumer = consumer_callback_for_queue(channel.connection, queue)
        if payload is None or consumer is None:
            return 0
        # Broadcasts are not leased, so acknowledging one does nothing.
        payload["properties"]["delivery_tag"] = f"0-{uuid4().hex}-{queue}"
        consumer(payload)
        return 1

    def close(self) -> None:
        """Close the connection."""
        self._undelivered.clear()
        if self._subscriber is not None:
            self._subscriber.close()


def _expand_patterns_to_channel_names(topics: Sequence[str]) -> set[str]:
    """Return the channels to subscribe to instead of patterns of the form `/db.exchange/routing.*`."""
    names = set()
    for topic in topics:
        exchange, _, pattern = topic.rpartition("/")
        if exchange and "*" in pattern:
            names |= {f"{exchange}/{key}" for key in _EVENT_KEYS if fnmatchcase(key, pattern)}
        else:
            names.add(topic)
    return names


def _parse_broadcast(channel: LeasingChannel, data: bytes) -> KombuPayload | None:
    """Return a broadcast's payload, or None if it is not a valid kombu message."""
    try:
        payload = loads(bytes_to_str(data))
        channel.Message(payload, channel=channel)
    # Any client can publish arbitrary data to the channel.
    except Exception as error:
        emit("broker", "broker.unread", error=repr(error))
        return None
    return payload
