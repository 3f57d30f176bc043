"""Notifications from Redis: changed queue keys, and pub/sub broadcasts.

Each fetch is preceded, in the same write, by an EXISTS of the queue keys under CLIENT TRACKING. The server then reports
any later change, so no message is missed. Alternatives that were rejected:

- BRPOP moves the message into a socket, where a killed worker loses it.
- BLMOVE blocks on one list, so a worker with three queues would need thirty connections.
- Stock producers would not publish a notification with each message.
- Keyspace notifications require server configuration.
- Streams cannot be shared with stock workers, and have no priorities.
- With NOLOOP, the server stops tracking a key after this connection changes it, for example by requeueing.
"""

from __future__ import annotations

import ssl
import threading
import time
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any
from uuid import uuid4

from kombu.utils.encoding import bytes_to_str
from kombu.utils.json import loads
from redis import exceptions
from redis.exceptions import RedisError

from celeriac.compat.redis_connection import (
    acquire_pool_connection,
    create_unpooled_connection,
    socket_of_connection,
)
from celeriac.compat.transports import consumer_callback_for_queue
from celeriac.errors import BrokerError
from celeriac.events import emit
from celeriac.stores.redis_errors import classify_error
from celeriac.transports.redis.client import Client, KeyTrackingCommands
from celeriac.transports.redis.errors import to_broker_error

#: The channel of tracking notifications in RESP2.
_INVALIDATIONS = "__redis__:invalidate"
#: The polling interval on a server without client tracking.
UNTRACKED_POLL_INTERVAL_S = 0.05
#: The delay before a lost subscription is retried.
_RESUBSCRIBE_S = 1.0
_FAILURES = (RedisError, OSError)
#: The routing keys of Celery's events. Without PSUBSCRIBE, a pattern is replaced by those that it matches.
_EVENT_KEYS = (
    *(f"worker.{name}" for name in ("online", "heartbeat", "offline")),
    *(f"task.{name}" for name in ("multi", "sent", "received", "started", "succeeded", "failed")),
    *(f"task.{name}" for name in ("rejected", "revoked", "retried")),
)


class KeyChangeListener:
    """A second Redis connection that receives client tracking notifications when a consumed queue's keys change.

    Attributes:
        is_tracking_supported: False if the server refuses tracking, in which case the consumer must poll.
    """

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._connection: Any = None
        self._retired_connections: list[Any] = []
        self.is_tracking_supported = True

    def enable_tracking(self, connection: Any) -> None:
        """Enable tracking on a new connection.

        Raises:
            RedisError: If the server is unavailable.
        """
        listening = create_unpooled_connection(self._pool)
        listening.connect()
        try:
            listening.send_command("CLIENT", "ID")
            number = listening.read_response()
            listening.send_command("SUBSCRIBE", _INVALIDATIONS)
            listening.read_response()
            # Without OPTIN the server would track every key that a script reads, including all leases.
            for command in (("TRACKING", "ON", "REDIRECT", number, "OPTIN"), ("CACHING", "YES")):
                connection.send_command("CLIENT", *command)
                connection.read_response()
            socket_of_connection(listening).setblocking(False)
        except exceptions.ResponseError as error:
            listening.disconnect()
            if classify_error(error).is_transient:
                raise
            if self.is_tracking_supported:
                emit(
                    "broker",
                    "broker.no_bell",
                    every_ms=round(UNTRACKED_POLL_INTERVAL_S * 1000),
                    error=str(error),
                )
            self.is_tracking_supported = False
            return
        except BaseException:
            listening.disconnect()
            raise
        with self._lock:
            if self._connection is not None:
                self._retired_connections.append(self._connection)
            self._connection = listening
        self.is_tracking_supported = True

    def fileno(self) -> int | None:
        """Return the descriptor that becomes readable when a key changes, or None if tracking is off."""
        attached = self._connection
        sock = None if attached is None else socket_of_connection(attached)
        return None if sock is None else int(sock.fileno())

    def discard_notifications(self) -> bool:
        """Discard the pending notifications. Return False if the server has closed the connection."""
        attached = self._connection
        sock = None if attached is None else socket_of_connection(attached)
        if sock is None:
            return False
        try:
            # The keys are not needed, because the consumer checks all of its queues.
            while chunk := sock.recv(65536):
                if len(chunk) < 65536:
                    return True
        except (BlockingIOError, ssl.SSLWantReadError):
            return True
        except OSError:
            return False
        return False

    def close_retired_connections(self) -> None:
        """Close the notification connections that are no longer in use.

        Only the thread that polls their file descriptors may call this.
        """
        with self._lock:
            detached, self._retired_connections = self._retired_connections, []
        for connection in detached:
            connection.disconnect()

    def retire_connection(self) -> None:
        """Stop using the notification connection. It stays open until `close_retired_connections` is called."""
        with self._lock:
            attached, self._connection = self._connection, None
            if attached is not None:
                self._retired_connections.append(attached)


class KeyTrackingClient(Client):
    """A Redis client with CLIENT TRACKING enabled, so that its `notifier` learns when a queue's keys change."""

    def __init__(self, pool: Any, at: str) -> None:
        super().__init__(pool, at)
        self.notifier = KeyChangeListener(pool)

    @property
    def supports_client_tracking(self) -> bool:
        return self.notifier.is_tracking_supported

    def _initialize_connection(self, connection: Any) -> None:
        self.notifier.enable_tracking(connection)

    def close(self) -> None:
        """Close both connections. Only the thread that watches their descriptors may call this."""
        self.notifier.retire_connection()
        self.notifier.close_retired_connections()
        self.disconnect()


def build_key_tracking_commands(keys: Sequence[str]) -> KeyTrackingCommands:
    """Return the commands that make the server send one notification when any of these keys changes."""
    return KeyTrackingCommands((("CLIENT", "CACHING", "YES"), ("EXISTS", *keys)))


class BroadcastReceiver:
    """Receives the messages of a channel's fanout queues, and resubscribes after a lost connection."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._is_subscribed = False
        self._retry_at = 0.0
        #: False once the server has refused PSUBSCRIBE.
        self.uses_patterns = True

    def fileno(self) -> int | None:
        """Return the descriptor that becomes readable when a broadcast arrives, or None if not subscribed."""
        connection = self._pubsub_client.connection if self._is_subscribed else None
        sock = None if connection is None else socket_of_connection(connection)
        return None if sock is None else int(sock.fileno())

    @property
    def _pubsub_client(self) -> Any:
        return self._channel.subclient

    def subscribe_to_fanout_queues(self) -> None:
        """Subscribe to the channel's fanout queues, and wait for the server's confirmation.

        Raises:
            BrokerError: If the subscription fails.
        """
        try:
            self._subscribe_by_pattern_or_name()
        except _FAILURES as error:
            raise to_broker_error(error, self._channel.connection.at) from error
        self._is_subscribed = True

    def _subscribe_by_pattern_or_name(self) -> None:
        client, channel = self._pubsub_client, self._channel
        if client.connection is None:
            client.connection = acquire_pool_connection(client.connection_pool)
        client.connection.connect()
        topics = [
            topic for queue in channel.active_fanout_queues for topic in channel.pubsub_patterns_for(queue)
        ]
        if self.uses_patterns:
            try:
                channel.subscribe()
                self._await_subscription_confirmations("psubscribe", len(topics))
            except exceptions.ResponseError as error:
                if classify_error(error).is_transient:
                    raise
                # Otherwise redis-py would repeat the command on every new connection.
                client.patterns.clear()
                self.uses_patterns = False
        if not self.uses_patterns and (names := _expand_patterns_to_channel_names(topics)):
            client.subscribe(*names)
            self._await_subscription_confirmations("subscribe", len(names))

    def unsubscribe(self, queue: str) -> None:
        """Stop listening for a queue that was subscribed to without patterns."""
        channel = self._channel
        others = (other for other in channel.active_fanout_queues if other != queue)
        needed = _expand_patterns_to_channel_names(
            [topic for other in others for topic in channel.pubsub_patterns_for(other)]
        )
        unneeded = _expand_patterns_to_channel_names(channel.pubsub_patterns_for(queue)) - needed
        if unneeded and self.fileno() is not None:
            self._pubsub_client.unsubscribe(*unneeded)

    def _await_subscription_confirmations(self, kind: str, missing: int) -> None:
        client = self._pubsub_client
        while missing:
            response = client.parse_response()
            if response is None:
                # The reply to one of redis-py's health checks.
                continue
            if bytes_to_str(response[0]) == kind:
                missing -= 1
            else:
                self._deliver_broadcast(response)

    def deliver_received_broadcasts(self) -> int:
        """Deliver the broadcasts that have arrived, and return their number."""
        if not self._is_subscribed and not self._resubscribe():
            return 0
        delivered, client = 0, self._pubsub_client
        try:
            while client.connection is not None and client.connection.can_read(timeout=0):
                delivered += self._deliver_broadcast(client.parse_response())
        except _FAILURES as error:
            self._report_lost_connection(to_broker_error(error, self._channel.connection.at))
        return delivered

    def _resubscribe(self) -> bool:
        now = time.monotonic()
        if now < self._retry_at or not self._channel.connection.reaches_server:
            return False
        try:
            self.subscribe_to_fanout_queues()
        except BrokerError as error:
            self._report_lost_connection(error)
            return False
        return True

    def _report_lost_connection(self, error: BrokerError) -> None:
        self._is_subscribed = False
        self._retry_at = time.monotonic() + _RESUBSCRIBE_S
        emit("broker", "broker.trouble", error=f"remote control is unavailable: {error.message}")
        if self._pubsub_client.connection is not None:
            self._pubsub_client.connection.disconnect()

    def _deliver_broadcast(self, response: Any) -> int:
        if not isinstance(response, list | tuple):
            return 0
        event = self._channel.parse_pubsub_reply(response)
        if not bytes_to_str(event["type"]).endswith("message"):
            return 0
        channel, topic = self._channel, bytes_to_str(event["channel"])
        if topic.startswith("/"):
            topic = topic.partition(".")[2]
        queue = channel.fanout_queue_for(topic.split("/", 1)[0])
        payload = _parse_broadcast(channel, event["data"])
        consumer = consumer_callback_for_queue(channel.connection, queue)
        if payload is None or consumer is None:
            return 0
        # Broadcasts are not leased, so acknowledging one does nothing.
        payload["properties"]["delivery_tag"] = f"0-{uuid4().hex}-{queue}"
        consumer(payload)
        return 1

    def close(self) -> None:
        self._is_subscribed = False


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


def _parse_broadcast(channel: Any, data: Any) -> Any:
    """Return a broadcast's payload, or None if it is not a valid kombu message."""
    try:
        payload = loads(bytes_to_str(data))
        channel.Message(payload, channel=channel)
    # Any client can publish arbitrary data to the channel.
    except Exception as error:
        emit("broker", "broker.unread", error=repr(error))
        return None
    return payload
