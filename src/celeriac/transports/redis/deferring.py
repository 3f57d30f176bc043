"""Decides which retries and chain steps wait for the script that stores the results of their tasks."""

from __future__ import annotations

from collections.abc import Sequence

from celeriac.system.forks import ProcessLocal
from celeriac.transports.deferred import MAX_DEFERRED_BYTES, DeferredFollowUps, find_deferring_backend
from celeriac.transports.redis.sending import DeduplicatingPublisher, MessageInserter
from celeriac.transports.sending import OutgoingMessage

_ROUTES_KEPT = 1000


class DeferringPublisher:
    """Defers follow-ups if the results are on the server of `pool`, and passes other sends to `publisher`."""

    def __init__(
        self, publisher: DeduplicatingPublisher, inserter: MessageInserter, pool: object, at: str
    ) -> None:
        self._publisher, self._pool = publisher, pool
        self._follow_ups = ProcessLocal(lambda: DeferredFollowUps(inserter.insert_follow_ups, at))
        #: The queues, priorities and delayed sets that have accepted a follow-up.
        self._proven: set[tuple[str, int, bool]] = set()

    def send(self, outgoing: Sequence[OutgoingMessage]) -> None:
        """Store all messages or none. The errors are those of `DeduplicatingPublisher.send`."""
        backend = find_deferring_backend(outgoing, self._pool)
        message = None
        if backend is not None and len(outgoing[0].message["body"]) <= MAX_DEFERRED_BYTES:
            message = self._publisher.encode_follow_up(outgoing[0])
        if backend is None or message is None or message.max_length is not None:
            self._publisher.send(outgoing)
            return
        route = message.queue, message.priority, message.delay_s is not None
        if route in self._proven:
            self._follow_ups.get().add(message, backend)
            return
        # A key that has the wrong type, or that this user may not write, would hold up the results of other tasks.
        self._publisher.send(outgoing)
        if len(self._proven) < _ROUTES_KEPT:
            self._proven.add(route)
