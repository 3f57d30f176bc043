"""The app's producer pool. Each producer keeps its connection and channel, and serves one thread at a time."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from kombu.connection import ConnectionPool

from celeriac.compat.canvas import is_called_while_sending_group
from celeriac.compat.kombu import FixedSizeProducerPool
from celeriac.publish.publisher import COLLECTING, FlowAdmissionProtocol, Publisher, UnsentMessageHandler
from celeriac.security import MessageGuard
from celeriac.stores.forks import protect_inherited_from_gc, reset_after_fork, reset_if_forked


class ProducerPool(FixedSizeProducerPool):
    """A fixed-size pool of producers that connect on first use and stay connected while idle.

    Celery acquires one producer for a whole group and publishes its tasks one by one. That producer collects them, and
    publishes them in batches when it is released.
    """

    def __init__(
        self,
        connections: ConnectionPool,
        limit: int | None,
        deadline_s: float,
        fallback: UnsentMessageHandler,
        blocking: Collection[str],
        guard: MessageGuard | None = None,
        max_size_bytes: int | None = None,
        admission: FlowAdmissionProtocol | None = None,
    ) -> None:
        self._admission = admission
        self._guard = guard
        self._max_size_bytes = max_size_bytes
        self._deadline_s = deadline_s
        self._fallback = fallback
        self._blocking = blocking
        super().__init__(connections, limit)
        self._is_inherited = False
        reset_after_fork(self, ProducerPool._refill_after_fork)

    def create_producer(self) -> Publisher:
        # Do not acquire from the connection pool, because the producer would never release the connection.
        connection = self.connections.new()
        producer = Publisher(connection, self._deadline_s, self._fallback, self._blocking, self._guard)
        producer.pool, producer.max_size_bytes = self, self._max_size_bytes
        producer.admission = self._admission
        return producer

    def prepare(self, p: Any) -> Publisher:
        return p() if callable(p) else p

    def acquire(self, block: bool = False, timeout: float | None = None) -> Publisher:
        producer = self.acquire_batch_or_direct_producer(block, timeout)
        if not producer.is_collecting_batch_in_this_thread and is_called_while_sending_group():
            producer.begin_batch()
        return producer

    def acquire_batch_or_direct_producer(
        self, block: bool = False, timeout: float | None = None
    ) -> Publisher:
        """Return the producer that is collecting a batch in this thread, or else one that publishes immediately.

        Raises:
            LimitExceeded: If no producer becomes available.
        """
        reset_if_forked()
        collecting = COLLECTING.get()
        if (
            collecting is not None
            and collecting.pool is self
            and collecting.is_collecting_batch_in_this_thread
        ):
            return collecting.join_current_batch()
        producer: Publisher = super().acquire(block, timeout)
        return producer

    def release(self, resource: Any) -> None:
        reset_if_forked()
        # A producer that was in use during a fork belongs to the parent.
        if getattr(resource, "pool", self) is self:
            super().release(resource)

    def close_resource(self, resource: Any) -> None:
        resource.connection.release()

    def collect_resource(self, resource: Any) -> None:
        if isinstance(resource, Publisher):
            resource.connection.collect(socket_timeout=0.1)

    def _refill_after_fork(self) -> None:
        """Refill the pool after a fork, because callers such as Celery's remote control keep a reference to it."""
        idle, in_use = self.detach_producers()
        protect_inherited_from_gc(idle, in_use)
        for producer in in_use:
            producer.pool = None
        self._is_inherited = True
        super().__init__(self.connections, self.limit)

    @property
    def is_inherited(self) -> bool:
        """Whether the pool was created before a fork, so that its spool forwarder is not running here."""
        reset_if_forked()
        return self._is_inherited
