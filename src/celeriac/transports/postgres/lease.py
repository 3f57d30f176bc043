"""The PostgreSQL broker's lease: one row per consumer, which expires on the server's clock."""

import os
import secrets
import time
from collections import deque
from collections.abc import Callable

from celeriac.errors import BrokerError
from celeriac.events import emit
from celeriac.system.janitor import Chore
from celeriac.system.waker import EventLoopWaker
from celeriac.transports import lease
from celeriac.transports.postgres.database import BrokerDatabase
from celeriac.transports.postgres.renewal import LeaseRenewer
from celeriac.transports.postgres.schema import NOW, PLANS_EXCHANGE
lazy from celeriac.transports.postgres.transport import Transport

#: Sweeps become slower while an old snapshot prevents vacuum. They then take at most this share of the time.
_SWEEP_EVERY_S, _SWEEP_SHARE = 20.0, 0.01
#: The number of renewals that look for the messages of a failed fetch. The server may commit it long after the failure.
_LOST_FETCH_CHECKS = 600
_REGISTER = f"""
WITH ended AS (
    DELETE FROM {{schema}}.celeriac_bindings WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM {{schema}}.celeriac_bindings
        WHERE exchange = '{PLANS_EXCHANGE}' AND queue NOT IN (SELECT id::text FROM {{schema}}.celeriac_consumers)
        FOR UPDATE SKIP LOCKED
    ))
), named AS (
    INSERT INTO {{schema}}.celeriac_bindings
    SELECT '{PLANS_EXCHANGE}', %(plan)s::text, %(id)s::text WHERE %(plan)s::text IS NOT NULL
)
INSERT INTO {{schema}}.celeriac_consumers (id, name, host, pid, queues, lease_s, expires)
VALUES (%(id)s, %(name)s, %(host)s, %(pid)s, %(queues)s, %(lease_s)s, {NOW} + %(lease_s)s)
"""


def random_bigint() -> int:
    """Return a positive random `bigint`. Unlike a sequence's value, it is not issued again after a failover."""
    return secrets.randbits(62) + 1


class Lease(lease.Lease):
    """The lease of one kombu connection.

    Attributes:
        consumer: The current id. Messages that were fetched under an earlier id have been requeued.
        is_failing: Whether the last renewal failed.
    """

    def __init__(self, transport: Transport, *, name: str | None, on_tick: Callable[[], bool]) -> None:
        super().__init__(name=name, lease_s=transport.database.options.lease, on_tick=on_tick)
        self._transport = transport
        options = transport.database.options
        timeout_s = min(options.socket_timeout, self.timing.request_timeout_s)
        self._database = transport.database
        self._renewal_database = BrokerDatabase(
            self._database.url, options._replace(socket_timeout=timeout_s)
        )
        self._queues: dict[str, None] = {}
        self._stored_queues: list[str] = []
        #: The number of each failed fetch's last check, and its id.
        self._lost_fetches: deque[tuple[int, int]] = deque()
        self._renewals = 0
        # Measure from before the request, so that a slow reply cannot extend the lease.
        self._renewed_at = time.monotonic()
        self._sweep_at = 0.0
        self.is_failing = self._reports_tasks = False
        self._renewer = LeaseRenewer(transport, self._renewal_database)
        self._register_consumer()
        # Reap now, because a short-lived process would exit before its first renewal.
        self._renewer.renew(self.consumer)
        self.waker = EventLoopWaker()
        self._start(Chore("messages", self._delete_expired, _SWEEP_EVERY_S))

    @property
    def reaches_server(self) -> bool:
        """Whether a renewal has succeeded recently."""
        return self.age_s < self.timing.disconnected_after_s

    @property
    def age_s(self) -> float:
        return time.monotonic() - self._renewed_at

    def _register_consumer(self) -> None:
        consumer, queues = random_bigint(), list(self._queues)
        values = {
            "id": consumer,
            "plan": self._transport.plan_name,
            "name": self._name,
            "host": self._host,
            "pid": os.getpid(),
            "queues": queues,
            "lease_s": self.timing.length_s,
        }
        self._database.execute_creating_tables(_REGISTER, values)
        # Reaping may have deleted temporary queues, such as the mailbox. Saving the names declares them again.
        self.consumer, self._stored_queues = consumer, []

    def register_queue(self, queue: str) -> None:
        with self._state_lock:
            self._queues[queue] = None
            self._transport.notifier.subscribe(self._wake_channels_for_queue)
            self._save_consumed_queue_names()

    def unregister_queue(self, queue: str) -> None:
        with self._state_lock:
            self._queues.pop(queue, None)
            self._save_consumed_queue_names()

    def _save_consumed_queue_names(self) -> None:
        queues = list(self._queues)
        if queues != self._stored_queues:
            self._database.execute_creating_tables(
                "UPDATE {schema}.celeriac_consumers SET queues = %s WHERE id = %s", (queues, self.consumer)
            )
            if left := [queue for queue in self._stored_queues if queue not in queues]:
                self._database.execute_creating_tables(
                    "SELECT * FROM {schema}.celeriac_leave_queues(%s)", (left,)
                )
            # Until it was listed, a temporary queue could be deleted with the lease of its previous consumer.
            self._transport.redeclare_queues_and_bindings(
                queue for queue in queues if queue not in self._stored_queues
            )
            self._stored_queues = queues

    def _wake_channels_for_queue(self, queue: str | None) -> None:
        if queue is None or queue in self._queues:
            needs_wake = [
                channel.note_possible_new_messages(queue) for channel in list(self._transport.channels)
            ]
            if queue is None or any(needs_wake):
                self.waker.wake()

    def requeue_unconfirmed_fetch(self, fetch_id: int) -> None:
        """Remember a failed fetch that the server may have committed, so that later renewals requeue its messages."""
        self._lost_fetches.append((self._renewals + _LOST_FETCH_CHECKS, fetch_id))

    def renew(self) -> None:
        """Renew the lease, or register under a new consumer id if it has already expired and been removed."""
        with self._state_lock:
            requested_at = time.monotonic()
            running = [
                held.id for channel in list(self._transport.channels) for held in tuple(channel.started)
            ]
            lost = [fetch_id for _, fetch_id in tuple(self._lost_fetches)]
            try:
                is_renewed = self._renewer.renew(self.consumer, sorted(running)[:1000], lost)
                if not is_renewed:
                    self._register_consumer()
                    emit("broker", "broker.lease_lapsed", consumer=self._name, returned="all that it held")
                self._save_consumed_queue_names()
            except BrokerError:
                self.is_failing = True
                # If the server is short of connections, listening must not take the last one.
                self._transport.notifier.unsubscribe(self._wake_channels_for_queue)
                raise
            self._renewals += 1
            while self._lost_fetches and self._lost_fetches[0][0] < self._renewals:
                self._lost_fetches.popleft()
            self._renewed_at, self._reports_tasks = requested_at, bool(running)
            was_failing, self.is_failing = self.is_failing, False
            if was_failing and self._queues:
                self._transport.notifier.subscribe(self._wake_channels_for_queue)
            if was_failing or not is_renewed:
                self._wake_channels_for_queue(None)

    def _renew_and_reap_if_due(self) -> None:
        # A renewal also reports the running tasks, and reaps dead consumers.
        is_idle = self._is_idle and not (self._reports_tasks or self._renewer.is_survey_due)
        if self.age_s >= (self.timing.idle_reap_every_s if is_idle else self.timing.reap_every_s):
            self.renew()

    def _delete_expired(self) -> bool:
        """Delete some expired messages, receipts and queues. Only one consumer does that."""
        started_at, has_more = time.monotonic(), False
        if self._renewer.is_first and not self.is_failing and started_at >= self._sweep_at:
            try:
                ((has_more,),) = self._renewal_database.execute_creating_tables(
                    "SELECT * FROM {schema}.celeriac_sweep()"
                )
            finally:
                self._sweep_at = started_at + (
                    0 if has_more else (time.monotonic() - started_at) / _SWEEP_SHARE
                )
        return has_more

    def _requeue_messages_and_end_lease(self) -> None:
        self._transport.notifier.unsubscribe(self._wake_channels_for_queue)
        requeued = self._database.execute_creating_tables(
            "SELECT * FROM {schema}.celeriac_release(%s, false)", (self.consumer,)
        )
        self._transport.notify_queue_consumers(queue for (queue,) in requeued)

    def _disconnect(self) -> None:
        self._renewal_database.close()
        self.waker.close()
