"""A process's lease on the Redis queues that it consumes.

A consumer that leaves requeues its messages without counting a delivery. If its lease expires instead, any other
consumer of the queue requeues them, and the delivery counts for the tasks that had started.

The server decides on expiry (scripts/renew.lua), taking into account when any consumer last renewed. An outage
therefore does not expire live consumers, and a dead consumer is reaped even if later workers are short-lived.

An expired id is never reused. The process registers under a new id, and acknowledgements under the old one have no
effect.
"""

import os
import time
from collections.abc import Callable
from functools import lru_cache
from typing import Any
from uuid import uuid4

import msgspec

from celeriac.connections.scripts import EncodedScriptKeys
from celeriac.errors import BrokerUnavailable
from celeriac.events import emit
from celeriac.system.waker import EventLoopWaker
from celeriac.transports import lease
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.keys import KeyNames
from celeriac.transports.redis.notifier import KeyTrackingClient
from celeriac.transports.redis.scripts import INTRODUCE, REAP, RENEW

#: How long a queue's redelivery counts are kept after the last change.
MARKS_KEPT_S = 7 * 86_400


class Lease(lease.Lease):
    """The lease of one process on a Redis broker.

    Attributes:
        consumer: The current id. Messages that were fetched under an earlier id have been requeued.
        server: The client that fetches and acknowledges messages.
        fence: The number of fetches that have failed. Each fetch carries it, so that the server can refuse a late one.
        has_lost_connection: Set when a renewal has failed, and cleared by the next fetch.
    """

    def __init__(
        self,
        client_of: Callable[[type[Client]], Any],
        keys: KeyNames,
        *,
        name: str | None,
        lease_s: float,
        on_tick: Callable[[], bool],
        running: Callable[[], list[tuple[str, int]]],
    ) -> None:
        super().__init__(name=name, lease_s=lease_s, on_tick=on_tick)
        self._keys = keys
        self._lease_ms = round(lease_s * 1000)
        self._running = running
        self._reported_running: list[tuple[str, int]] = []
        self._queues: dict[str, None] = {}
        self._broadcast_queues: dict[str, None] = {}
        self._renewed_at = self._introduced_at = 0.0
        self.has_lost_connection = False
        self._renewal_keys = lru_cache(maxsize=256)(self._encode_renewal_keys)
        #: When each queue's lease was last renewed under the current id.
        self._renewed_at_by_queue: dict[str, float] = {}
        self.waker = EventLoopWaker()
        self.server = client_of(KeyTrackingClient)
        self._renewal_client = client_of(Client)
        self.consumer = uuid4().hex[:16]
        self.fence = 0
        self._loop.start()

    @property
    def reaches_server(self) -> bool:
        """Whether a renewal has succeeded recently."""
        return self._is_recent_enough_for_lease(self._renewed_at)

    @property
    def age_s(self) -> float:
        return time.monotonic() - min(tuple(self._renewed_at_by_queue.values()), default=self._renewed_at)

    def is_queue_reachable(self, queue: str) -> bool:
        """Return whether the server of a queue has responded recently."""
        return self._is_recent_enough_for_lease(self._renewed_at_by_queue.get(queue, 0.0))

    def _is_recent_enough_for_lease(self, renewed_at: float) -> bool:
        return time.monotonic() - renewed_at < self.timing.disconnected_after_s

    def register_queue(self, queue: str) -> None:
        """Register as a consumer of a queue, and requeue the messages of its consumers whose lease has expired."""
        if queue in self._queues:
            return
        with self._state_lock:
            self._queues[queue] = None
            # Reap now, because a short-lived process would exit before its first renewal.
            self._renew_and_reap((queue,))
            self._publish_consumer_info()
            self._renewed_at = time.monotonic()

    def register_broadcast_queue(self, queue: str) -> None:
        """Register a broadcast queue, whose name identifies this worker to monitoring commands."""
        with self._state_lock:
            if queue not in self._broadcast_queues:
                self._broadcast_queues[queue] = None
                self._publish_consumer_info()

    def unregister_queue(self, queue: str) -> None:
        """Requeue the unacknowledged messages of a queue, and end the lease on it."""
        with self._state_lock:
            if queue in self._queues:
                del self._queues[queue]
                self._renewed_at_by_queue.pop(queue, None)
                self._renewal_keys.cache_clear()
                self._end_queue_lease_and_requeue(queue)

    def reregister_after_expiry(self, consumer: str) -> None:
        """Register this process under a new consumer id after its lease expired.

        Nothing happens if `consumer` is not the current id.

        If this fails, nothing is fetched until a renewal has completed the registration.
        """
        with self._state_lock:
            if consumer != self.consumer:
                return
            emit("broker", "broker.lease_lapsed", consumer=self._name, returned="all that it held")
            self.consumer = uuid4().hex[:16]
            self._reported_running = []
            self._renewed_at_by_queue.clear()
            self._renewal_client.run_pipeline(
                [
                    *self._consumer_removal_commands(consumer),
                    *(
                        ("EXPIRE", self._keys.started_messages_key(queue, consumer), MARKS_KEPT_S)
                        for queue in self._queues
                    ),
                ]
            )
            for queues in self._group_queues():
                self._renew(queues)
            self._publish_consumer_info()
        self.waker.wake()

    def _requeue_messages_and_end_lease(self) -> None:
        for queue in list(self._queues):
            self._end_queue_lease_and_requeue(queue)
        self._renewal_client.run_pipeline(self._consumer_removal_commands(self.consumer))

    def _disconnect(self) -> None:
        for client in self.server.used_server_clients:
            client.close()
        self._renewal_client.disconnect()
        self.waker.close()

    def _end_queue_lease_and_requeue(self, queue: str) -> None:
        self._renewal_client.run_script(
            REAP, self._keys.script_keys_for_queue(queue, self.consumer), (self.consumer, "", MARKS_KEPT_S)
        )

    def _publish_consumer_info(self) -> None:
        """Publish this consumer's name, queues and running tasks for monitoring."""
        fields: dict[str, str | bytes] = {
            "name": self._name,
            "host": self._host,
            "pid": str(os.getpid()),
            "queues": "\n".join((*self._queues, *self._broadcast_queues)),
            "running": msgspec.json.encode(self._reported_running),
            # The entry outlives the lease by this much, so that the holder of unacknowledged messages has a name.
            "grace_ms": str(self._lease_ms * 2),
        }
        self._write_consumer_info(*(part for pair in fields.items() for part in pair))

    def _write_consumer_info(self, *fields: str | bytes) -> bool:
        keys = [self._keys.consumer_key(self.consumer), self._keys.consumers]
        return bool(
            self._renewal_client.run_script(INTRODUCE, keys, (self.consumer, self._lease_ms * 3, *fields))
        )

    def _consumer_removal_commands(self, consumer: str) -> list[tuple[str, ...]]:
        return [("DEL", self._keys.consumer_key(consumer)), ("ZREM", self._keys.consumers, consumer)]

    def _group_queues(self) -> list[tuple[str, ...]]:
        """Return the queues in the groups that one script can renew."""
        if self._keys.spans_multiple_servers or not self._queues:
            return [(queue,) for queue in self._queues]
        return [tuple(self._queues)]

    def _encode_renewal_keys(self, queues: tuple[str, ...]) -> EncodedScriptKeys:
        keys, names = self._keys, []
        for queue in queues:
            names += [keys.leases_key(queue), keys.lease_renewal_time_key(queue), keys.delayed_set_key(queue)]
            names += keys.priority_list_keys(queue)
        return EncodedScriptKeys(names)

    def _renew(self, queues: tuple[str, ...]) -> list[Any]:
        """Renew the leases on some queues, or create those that this id lacks. Return the reply of renew.lua."""
        requested_at = time.monotonic()
        are_new = [int(queue not in self._renewed_at_by_queue) for queue in queues]
        arguments = self.consumer, self._lease_ms, int(self.timing.outage_after_s * 1000), *are_new
        reply: list[Any] = self._renewal_client.run_script(RENEW, self._renewal_keys(queues), arguments)
        self._renewed_at_by_queue.update(dict.fromkeys(queues, requested_at))
        return reply

    def _renew_and_reap_if_due(self) -> None:
        # A renewal also reports the running tasks.
        is_idle = self._is_idle and not (self._reported_running or self._running())
        every_s = self.timing.idle_reap_every_s if is_idle else self.timing.reap_every_s
        if time.monotonic() - self._renewed_at >= every_s:
            self._renew_all_queue_leases()

    def _renew_all_queue_leases(self) -> None:
        requested_at = time.monotonic()
        first_error: BrokerUnavailable | None = None
        with self._state_lock:
            for queues in self._group_queues():
                try:
                    if not self._renew_and_reap(queues):
                        break
                except BrokerUnavailable as error:
                    if not self._keys.spans_multiple_servers:
                        self.has_lost_connection = True
                        raise
                    # The other queues may be on masters that are available.
                    first_error = first_error or error
            self._report_running_tasks()
            self._renewed_at = requested_at
        if first_error is not None:
            raise first_error

    def _renew_and_reap(self, queues: tuple[str, ...]) -> bool:
        """Renew the leases on some queues, and requeue the messages of their expired consumers.

        Return False if this consumer's own lease had expired.
        """
        is_valid, has_messages, *expired = self._renew(queues)
        if not is_valid:
            self.reregister_after_expiry(self.consumer)
            return False
        for position, other, expires_at in expired:
            self._requeue_expired_consumer_messages(queues[position], other.decode(), expires_at.decode())
        if has_messages or self.has_lost_connection:
            self.waker.wake()
        return True

    def _report_running_tasks(self) -> None:
        running, now = self._running(), time.monotonic()
        is_unchanged = running == self._reported_running
        if is_unchanged and now - self._introduced_at < self.timing.length_s / 4:
            return
        if not (is_unchanged and self._write_consumer_info()):
            previous, self._reported_running = self._reported_running, running
            try:
                self._publish_consumer_info()
            except BaseException:
                self._reported_running = previous
                raise
        self._introduced_at = now

    def _requeue_expired_consumer_messages(self, queue: str, other: str, expires_at: str) -> None:
        """Requeue another consumer's messages, unless it has renewed its lease since `expires_at` was read."""
        reply = self._renewal_client.run_script(
            REAP, self._keys.script_keys_for_queue(queue, other), (other, expires_at, MARKS_KEPT_S)
        )
        if reply and reply[0]:
            emit("broker", "broker.lease_lapsed", consumer=other, returned=reply[0])
