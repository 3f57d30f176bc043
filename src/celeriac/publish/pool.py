"""The app's producer pool. Each producer keeps its connection and channel, and serves one thread at a time."""

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, override

from kombu.connection import Connection, ConnectionPool
from kombu.exceptions import LimitExceeded

from celeriac.internals.celery import is_called_while_sending_group
from celeriac.internals.kombu import FixedSizeProducerPool
from celeriac.publish.publisher import COLLECTING, Publisher
from celeriac.publish.send import ATTEMPTS_PER_DEADLINE
from celeriac.system.forks import protect_inherited_from_gc, reset_after_fork, reset_if_forked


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
        create: Callable[[Connection], Publisher],
    ) -> None:
        """Create a pool whose publishers `create` builds, each from an unopened connection."""
        self._create = create
        #: A wait leaves the time for one attempt.
        self._max_wait_s = deadline_s * (1 - 1 / ATTEMPTS_PER_DEADLINE)
        #: Held by the thread that gets the next free producer. Without it, a busy thread would take its own
        #: producer back each time, and a waiting one would reach its deadline although the broker is healthy.
        self._turn = threading.Lock()
        super().__init__(connections, limit)  # type: ignore[no-untyped-call]
        self._is_inherited = False
        reset_after_fork(self, ProducerPool._refill_after_fork)

    @override
    def create_producer(self) -> Publisher:
        # Do not acquire from the connection pool, because the producer would never release the connection.
        producer = self._create(self.connections.new())
        producer.pool = self
        return producer

    @override
    def prepare(self, p: Publisher | Callable[[], Publisher]) -> Publisher:
        return p() if callable(p) else p

    @override
    def acquire(self, block: bool = False, timeout: float | None = None) -> Publisher:
        producer = self.acquire_batch_or_direct_producer(block, timeout)
        if not producer.is_collecting_batch_in_this_thread and is_called_while_sending_group():
            producer.begin_batch()
        return producer

    def acquire_batch_or_direct_producer(
        self, block: bool = False, timeout: float | None = None
    ) -> Publisher:
        """Return the producer that is collecting a batch in this thread, or else one that publishes immediately.

        A wait counts against the deadline of the producer's next send. If it takes too long, the producer is an
        extra one, which passes that send to the spool or raises `NotSent` without connecting.

        Raises:
            LimitExceeded: If no producer is free and `block` is false, or a shorter `timeout` has expired.
        """
        reset_if_forked()
        collecting = COLLECTING.get()
        if (
            collecting is not None
            and collecting.pool is self
            and collecting.is_collecting_batch_in_this_thread
        ):
            return collecting.join_current_batch()
        if not self._turn.locked():
            try:
                producer: Publisher = super().acquire()  # type: ignore[no-untyped-call]
            except LimitExceeded:
                pass
            else:
                return producer
        if not block:
            raise LimitExceeded(self.limit)
        return self._wait_for_producer(math.inf if timeout is None else timeout)

    def _wait_for_producer(self, timeout_s: float) -> Publisher:
        started_at = time.monotonic()
        wait_s = min(timeout_s, self._max_wait_s)
        producer: Publisher | None = None
        turn = self._turn
        if turn.acquire(timeout=wait_s):
            try:
                with suppress(LimitExceeded):
                    producer = super().acquire(True, max(started_at + wait_s - time.monotonic(), 0))  # type: ignore[no-untyped-call]
            finally:
                turn.release()
        if producer is None:
            if timeout_s <= self._max_wait_s:
                raise LimitExceeded(self.limit)
            producer = self.create_producer()
            producer.begin_send().has_connection = False
            # kombu's pools also replace this method.
            producer.release = producer.connection.release  # type: ignore[method-assign]
        producer.begin_send().left_s -= time.monotonic() - started_at
        return producer

    def release(self, resource: Any) -> None:
        reset_if_forked()
        # A producer that was in use during a fork belongs to the parent.
        if getattr(resource, "pool", self) is self:
            resource.begun_send = None
            super().release(resource)

    @override
    def close_resource(self, resource: Publisher) -> None:
        resource.connection.release()

    @override
    def collect_resource(self, resource: Publisher) -> None:
        if isinstance(resource, Publisher):
            resource.connection.collect(socket_timeout=0.1)

    def _refill_after_fork(self) -> None:
        """Refill the pool after a fork, because callers such as Celery's remote control keep a reference to it."""
        idle, in_use = self.detach_producers()
        protect_inherited_from_gc(idle, in_use)
        for producer in in_use:
            producer.pool = None
        self._turn = threading.Lock()
        self._is_inherited = True
        super().__init__(self.connections, self.limit)  # type: ignore[no-untyped-call]

    @property
    def is_inherited(self) -> bool:
        """Whether the pool was created before a fork, so that its spool forwarder is not running here."""
        reset_if_forked()
        return self._is_inherited
