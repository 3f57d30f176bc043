"""Retries and chain steps that share a PostgreSQL commit with the results of their tasks. See `follow_ups`."""

import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from celeriac.errors import BrokerError, ResultsError, ResultsUnavailable
from celeriac.fast_paths.source_digests import is_fast_path_enabled
from celeriac.transports.follow_ups import find_continued_task
from celeriac.transports.sending import OutgoingMessage

#: A larger follow-up is stored at once, because a server might reject it.
MAX_DEFERRED_BYTES = 65_536


class DeferringBackend(Protocol):
    """A result backend that buffers its writes."""

    def write_with_outcome(self, write: Callable[[Any, Sequence[Any]], bool], entry: object) -> None:
        """Call `write` with this backend and its buffered results, before their messages are acknowledged."""

    def store_with_query(self, outcomes: Sequence[Any], query: str, *parameters: str | bytes) -> None:
        """Store outcomes and run a query of the broker, with one commit."""


class DeferredSend(NamedTuple):
    """One attempt to store a batch of follow-ups.

    Attributes:
        sender: Identifies the batch together with `number`, which grows with each batch.
        along: If set, the send must be made with this `store_with_query`, which also stores results.
    """

    sender: str
    number: int
    is_retry: bool
    along: Callable[..., object] | None = None


class UnsentFollowUp(NamedTuple):
    """The journal's entry for a follow-up: its broker, the batch that includes it, and the encoded message."""

    at: str
    sender: str
    number: int
    message: Any


def find_deferring_backend(outgoing: Sequence[OutgoingMessage], pool: object) -> DeferringBackend | None:
    """Return the running task's backend, if this send continues the task and its result goes to the pool's server."""
    task = find_continued_task(outgoing)
    if task is None or not is_fast_path_enabled("follow-ups", {}):
        return None
    can_defer = getattr(task.backend, "can_defer_writes_to", None)
    return task.backend if can_defer is not None and not outgoing[0].exchange and can_defer(pool) else None


class DeferredFollowUps[Message]:
    """The encoded follow-ups of one process that have not been stored yet.

    Args:
        send: Stores a batch atomically, and only once however often it is repeated.
        at: The broker's address, for errors.
    """

    def __init__(self, send: Callable[[Sequence[Message], DeferredSend], None], at: str) -> None:
        self._send, self._at = send, at
        self._sender, self._number = os.urandom(8).hex(), 0
        self._waiting: list[Message] = []
        #: The batch whose send is in progress or has failed.
        self._unconfirmed: list[Message] = []
        self._send_lock, self._waiting_lock = threading.RLock(), threading.RLock()

    def add(self, message: Message, backend: DeferringBackend) -> None:
        """Store a message no later than the running task's result."""
        with self._waiting_lock:
            self._waiting.append(message)
            entry = UnsentFollowUp(self._at, self._sender, self._number + 1, message)
        backend.write_with_outcome(self._store, entry)

    def adopt(self, entries: Sequence[UnsentFollowUp]) -> Callable[[], None]:
        """Return a function that stores the follow-ups of a dead process, unless that has already sent them.

        Raises:
            LookupError: If one of them is for another broker.
        """
        if others := {entry.at for entry in entries} - {self._at}:
            raise LookupError(f"a follow-up is for the broker {others.pop()}")

        # Each of the process's connections is a sender. A batch must go whole, because its receipt blocks the rest.
        batch_of = attrgetter("sender", "number")

        def store() -> None:
            for (sender, number), batch in groupby(sorted(entries, key=batch_of), batch_of):
                self._attempt([entry.message for entry in batch], DeferredSend(sender, number, is_retry=True))

        return store

    def _store(self, store: DeferringBackend, outcomes: Sequence[Any]) -> bool:
        """Store the waiting messages, and return whether the outcomes were stored with them."""
        with self._send_lock:
            if self._unconfirmed:
                self._attempt(self._unconfirmed, DeferredSend(self._sender, self._number, is_retry=True))
            with self._waiting_lock:
                # Remove them last. A signal in between can then repeat a message, but cannot lose it.
                self._number += 1
                self._unconfirmed = batch = self._waiting.copy()
                self._waiting.clear()
            if batch:
                along = partial(store.store_with_query, outcomes) if outcomes else None
                self._attempt(batch, DeferredSend(self._sender, self._number, is_retry=False, along=along))
                self._unconfirmed = []
            return bool(batch and outcomes)

    def _attempt(self, batch: Sequence[Message], attempt: DeferredSend) -> None:
        try:
            self._send(batch, attempt)
        except (BrokerError, ResultsError) as error:
            raise ResultsUnavailable(
                "RESULT-036",
                f"results wait until the retries and chain steps of their tasks can be stored: {error.message}",
                at=self._at,
                fix="check that the server is running, and that this user may write to the broker's queues",
            ) from error
