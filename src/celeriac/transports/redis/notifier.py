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

from celeriac.compat.redis_connection import acquire_connection, open_connection, socket_of
from celeriac.compat.transports import consumer_callback
from celeriac.errors import BrokerError
from celeriac.events import emit
from celeriac.stores.redis_errors import classify_error
from celeriac.transports.redis.client import Client, TrackingPrefix
from celeriac.transports.redis.errors import to_broker_error

#: The channel of tracking notifications in RESP2.
_INVALIDATIONS = "__redis__:invalidate"
#: The polling interval on a server without client tracking.
LOOK_EVERY_S = 0.05
#: The delay before a lost subscription is retried.
_RESUBSCRIBE_S = 1.0
_FAILURES = (RedisError, OSError)
#: The routing keys of Celery's events. Without PSUBSCRIBE, a pattern is replaced by those that it matches.
_EVENT_KEYS = (
    *(f"worker.{name}" for name in ("online", "heartbeat", "offline")),
    *(f"task.{name}" for name in ("multi", "sent", "received", "started", "succeeded", "failed")),
    *(f"task.{name}" for name in ("rejected", "revoked", "retried")),
)


class TrackingNotifier:
    """A second Redis connection that receives client tracking notifications when a consumed queue's keys change.

    Attributes:
        works: False if the server refuses tracking, in which case the consumer must poll.
    """

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._changing = threading.Lock()
        self._attached: Any = None
        self._detached: list[Any] = []
        self.works = True

    def enable_tracking(self, connection: Any) -> None:
        """Enable tracking on a new connection.

        Raises:
            RedisError: If the server is unavailable.
        """
        listening = open_connection(self._pool)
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
            socket_of(listening).setblocking(False)
        except exceptions.ResponseError as error:
            listening.disconnect()
            if classify_error(error).is_transient:
                raise
            if self.works:
                emit("broker", "broker.no_bell", every_ms=round(LOOK_EVERY_S * 1000), error=str(error))
            self.works = False
            return
        except BaseException:
            listening.disconnect()
            raise
        with self._changing:
            if self._attached is not None:
                self._detached.append(self._attached)
            self._attached = listening
        self.works = True

    def fileno(self) -> int | None:
        """Return the descriptor that becomes readable when a key changes, or None if tracking is off."""
        attached = self._attached
        sock = None if attached is None else socket_of(attached)
        return None if sock is None else int(sock.fileno())

    def discard_notifications(self) -> bool:
        """Discard the pending notifications. Return False if the server has closed the connection."""
        attached = self._attached
        sock = None if attached is None else socket_of(attached)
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

    def close_detached(self) -> None:
        """Close the notification connections that are no longer in use.

        Only the thread that polls their file descriptors may call this.
        """
        with self._changing:
            detached, self._detached = self._detached, []
        for connection in detached:
            connection.disconnect()

    def detach(self) -> None:
        """Stop using the notification connection. It stays open until `close_detached` is called."""
        with self._changing:
            attached, self._attached = self._attached, None
            if attached is not None:
                self._detached.append(attached)


class WatchingClient(Client):
    """A Redis client with CLIENT TRACKING enabled, so that its `notifier` learns when a queue's keys change."""

    def __init__(self, pool: Any, at: str) -> None:
        super().__init__(pool, at)
        self.notifier = TrackingNotifier(pool)

    @property
    def supports_client_tracking(self) -> bool:
        return self.notifier.works

    def _initialize_connection(self, connection: Any) -> None:
        self.notifier.enable_tracking(connection)

    def close(self) -> None:
        """Close both connections. Only the thread that watches their descriptors may call this."""
        self.notifier.detach()
        self.notifier.close_detached()
        self.disconnect()


def tracking_commands(keys: Sequence[str]) -> TrackingPrefix:
    """Return the commands that make the server send one notification when any of these keys changes."""
    return TrackingPrefix((("CLIENT", "CACHING", "YES"), ("EXISTS", *keys)))


class BroadcastReceiver:
    """Receives the messages of a channel's fanout queues, and resubscribes after a lost connection."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._is_listening = False
        self._retry_at = 0.0
        #: False once the server has refused PSUBSCRIBE.
        self.uses_patterns = True

    def fileno(self) -> int | None:
        """Return the descriptor that becomes readable when a broadcast arrives, or None if not subscribed."""
        connection = self._client.connection if self._is_listening else None
        sock = None if connection is None else socket_of(connection)
        return None if sock is None else int(sock.fileno())

    @property
    def _client(self) -> Any:
        return self._channel.subclient

    def listen(self) -> None:
        """Subscribe to the channel's fanout queues, and wait for the server's confirmation.

        Raises:
            BrokerError: If the subscription fails.
        """
        try:
            self._listen()
        except _FAILURES as error:
            raise to_broker_error(error, self._channel.connection.at) from error
        self._is_listening = True

    def _listen(self) -> None:
        client, channel = self._client, self._channel
        if client.connection is None:
            client.connection = acquire_connection(client.connection_pool)
        client.connection.connect()
        topics = [
            topic for queue in channel.active_fanout_queues for topic in channel.pubsub_patterns_for(queue)
        ]
        if self.uses_patterns:
            try:
                channel.subscribe()
                self._await_confirmations("psubscribe", len(topics))
            except exceptions.ResponseError as error:
                if classify_error(error).is_transient:
                    raise
                # Otherwise redis-py would repeat the command on every new connection.
                client.patterns.clear()
                self.uses_patterns = False
        if not self.uses_patterns and (names := _channel_names(topics)):
            client.subscribe(*names)
            self._await_confirmations("subscribe", len(names))

    def unsubscribe(self, queue: str) -> None:
        """Stop listening for a queue that was subscribed to without patterns."""
        channel = self._channel
        others = (other for other in channel.active_fanout_queues if other != queue)
        needed = _channel_names([topic for other in others for topic in channel.pubsub_patterns_for(other)])
        unneeded = _channel_names(channel.pubsub_patterns_for(queue)) - needed
        if unneeded and self.fileno() is not None:
            self._client.unsubscribe(*unneeded)

    def _await_confirmations(self, kind: str, missing: int) -> None:
        client = self._client
        while missing:
            response = client.parse_response()
            if response is None:
                # The reply to one of redis-py's health checks.
                continue
            if bytes_to_str(response[0]) == kind:
                missing -= 1
            else:
                self._deliver_broadcast(response)

    def receive(self) -> int:
        """Deliver the broadcasts that have arrived, and return their number."""
        if not self._is_listening and not self._resubscribe():
            return 0
        delivered, client = 0, self._client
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
            self.listen()
        except BrokerError as error:
            self._report_lost_connection(error)
            return False
        return True

    def _report_lost_connection(self, error: BrokerError) -> None:
        self._is_listening = False
        self._retry_at = time.monotonic() + _RESUBSCRIBE_S
        emit("broker", "broker.trouble", error=f"remote control is unavailable: {error.message}")
        if self._client.connection is not None:
            self._client.connection.disconnect()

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
        consumer = consumer_callback(channel.connection, queue)
        if payload is None or consumer is None:
            return 0
        # Broadcasts are not leased, so acknowledging one does nothing.
        payload["properties"]["delivery_tag"] = f"0-{uuid4().hex}-{queue}"
        consumer(payload)
        return 1

    def close(self) -> None:
        self._is_listening = False


def _channel_names(topics: Sequence[str]) -> set[str]:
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
