"""Holding: what a channel has fetched and not yet settled, and how acks travel in company.

An ack is remembered first and written with the next step at the broker: with the next turn of the loop when it comes
from another thread or between two turns, within 20 ms when it comes in one or quick tasks keep the pool full, and at
once where no loop turns. Until then the message is still ours; if the broker cannot be reached, it is tried again.
Results that are gathered are written before the acks of their tasks.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Mapping
from typing import Any, Protocol

from kombu.utils.imports import symbol_by_name

from celeriac.compat.transports import QoS
from celeriac.errors import BrokerUnavailable
from celeriac.events import emit


class BeforeAcks(Protocol):
    """Whoever gathers something that acks must wait for; the transport option `before_acks` names it, "module:NAME"."""

    def begin(self) -> None:
        """A connection of this process consumes from now on, and calls `flush` before each write of acks."""
        ...

    def flush(self) -> None:
        """Put on record what was gathered. Raises: anything; then no ack is written."""
        ...

    def end(self) -> None:
        """The connection consumes no longer."""
        ...


class Nothing:
    """Nothing is gathered."""

    def begin(self) -> None: ...
    def flush(self) -> None: ...
    def end(self) -> None: ...


def before_acks_of(options: Mapping[str, Any]) -> BeforeAcks:
    """Return what the options of a transport name, or nothing to do."""
    named = options.get("before_acks")
    found: BeforeAcks = symbol_by_name(named) if named else Nothing()
    return found


#: how long an ack waits for others, seconds
ACK_COMPANY_S = 0.020


class AcksWait(BrokerUnavailable):
    """Tasks have ended whose results cannot be stored now: until they can, no ack is written and nothing fetched."""


class Holding(QoS):
    """kombu's QoS over leases: delivery tags to what the channel calls a held message.

    Of its channel it asks `held_of(tag)`, `remove(acked) -> how many were still ours`, `hand_back(held)`,
    `give_back(held)`, `mark(held)`, `unmark(held)`, `before_acks()`, `is_in_turn()` and `wake()`.
    """

    def __init__(self, channel: Any, prefetch_count: int = 0) -> None:
        super().__init__(channel, prefetch_count)
        self._held: dict[str, Any] = {}
        self._acked: deque[Any] = deque()
        self._rejected: deque[Any] = deque()
        self._written = time.monotonic()
        self._writing = threading.Lock()
        self._returning = threading.Lock()
        #: held while acks move between `_acked` and `_leaving`
        self._draining = threading.Lock()
        #: acks on their way to the broker, by the thread that writes them
        self._leaving: dict[int, list[Any]] = {}
        self.in_doubt = False
        self._is_waiting = False
        #: so many acks are written before others join them: the broker sends no more until it has them
        self.acks_enough = sys.maxsize

    # What kombu asks.

    def can_consume(self) -> bool:
        return not self.prefetch_count or len(self._held) < self.prefetch_count

    def can_consume_max_estimate(self) -> int | None:
        return max(self.prefetch_count - len(self._held), 0) if self.prefetch_count else None

    def append(self, message: Any, delivery_tag: str) -> None:
        self._held[delivery_tag] = self.channel.held_of(delivery_tag)

    def get(self, delivery_tag: str) -> Any:
        return self._held[delivery_tag]

    def ack(self, delivery_tag: str) -> None:
        held = self._held.get(delivery_tag)
        if held is None:
            return
        # At no moment is it in neither: what this channel does not know of is delivered again.
        self._acked.append(held)
        self._held.pop(delivery_tag, None)
        self.channel.unmark(held)
        in_turn = self.channel.is_in_turn()
        if in_turn:
            is_due = self.is_due and not getattr(self.channel, "is_between_turns", False)
        else:
            # A loop that is woken writes them all, with its next fetch: thousands of short tasks end in other threads,
            # and one of these may be an event loop, which must not wait for a server.
            is_due = not getattr(self.channel, "has_loop", False)
        if is_due:
            self.write_acks()
        if not in_turn:
            self.channel.wake()

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if not requeue:
            self.ack(delivery_tag)
            return
        held = self._held.get(delivery_tag)
        if held is None:
            return
        self._rejected.append(held)
        self._held.pop(delivery_tag, None)
        self._hand_back()
        self.channel.wake()

    def _hand_back(self) -> None:
        """Requeue what was rejected; on an error it stays for the next try."""
        with self._returning:
            while self._rejected:
                try:
                    self.channel.hand_back(self._rejected[0])
                except BrokerUnavailable as error:
                    emit("broker", "broker.trouble", error=error.message)
                    return
                except BaseException:
                    # It may have gone back all the same, and be running again: a second try could take it away.
                    self._rejected.popleft()
                    raise
                self._rejected.popleft()

    def restore_unacked(self) -> list[Any]:
        """Requeue everything, uncounted, in its old place."""
        held = [self._held.pop(tag) for tag in list(self._held)]
        if held:
            self.channel.give_back(held)
        return []

    def restore_unacked_once(self, stderr: Any = None) -> None:
        self.write_acks()
        self.restore_unacked()

    # What the channel asks.

    @property
    def is_due(self) -> bool:
        """Whether the acks that wait have had their company."""
        return len(self._acked) >= self.acks_enough or time.monotonic() - self._written > ACK_COMPANY_S

    @property
    def has_room(self) -> bool:
        """Whether the broker may send many more before it has the acks that wait."""
        return len(self._held) + len(self._acked) < self.acks_enough

    @property
    def holds_any(self) -> bool:
        """Whether something is held that is not settled."""
        return bool(self._held)

    @property
    def has_acks(self) -> bool:
        """Whether acks wait."""
        return bool(self._acked or self._rejected)

    @property
    def unsettled(self) -> list[Any]:
        """What is held, and what is acked or rejected and the broker does not know it yet."""
        # In the order in which messages pass from one to the next, so that none is missed on its way.
        held = [*self._held.values(), *self._rejected]
        with self._draining:
            return [*held, *self._acked, *(each for batch in tuple(self._leaving.values()) for each in batch)]

    def mark_started(self, delivery_tag: str) -> None:
        held = self._held.get(delivery_tag)
        if held is not None:
            self.channel.mark(held)

    def drain_acked(self) -> list[Any]:
        """Return the acks that wait to be written, with the results of their tasks written before.

        Raises: AcksWait, said once; then the acks still wait.
        """
        self._written = time.monotonic()
        acked = self._leaving[threading.get_ident()] = []
        with self._draining:
            while self._acked:
                acked.append(self._acked[0])
                self._acked.popleft()
        if acked:
            try:
                self.channel.before_acks()
            except Exception as error:
                self.put_back(acked)
                if not self._is_waiting:
                    self._is_waiting = True
                    emit("broker", "broker.acks_wait", error=str(error))
                raise AcksWait(
                    "BROKER-018",
                    f"acks wait until the results of their tasks can be stored: {error}",
                    fix="see that the result backend works",
                ) from error
            except BaseException:
                self.put_back(acked)
                raise
            self._is_waiting = False
        return acked

    def put_back(self, acked: list[Any]) -> None:
        """Keep acks that were taken and could not be written."""
        if acked:
            with self._draining:
                self._acked.extendleft(reversed(acked))
            leaving = self._leaving.pop(threading.get_ident(), [])
            if len(leaving) > len(acked):
                self._leaving[threading.get_ident()] = [held for held in leaving if held not in acked]

    def hurry(self) -> None:
        """Let the acks wait no longer: write them now if that is this thread's job, else have the loop do it."""
        if self.channel.is_in_turn():
            self.write_acks()
        else:
            self._written = 0.0
            self.channel.wake()

    def write_acks(self) -> None:
        """Write the waiting acks, and give back what was rejected; on an error they stay for the next try."""
        self._hand_back()
        if not self._acked:
            return
        with self._writing:
            try:
                acked = self.drain_acked()
            except AcksWait:
                return
            if not acked:
                return
            try:
                removed = self.channel.remove(acked)
            except BrokerUnavailable as error:
                self.put_back(acked)
                self.in_doubt = True
                emit("broker", "broker.trouble", error=error.message)
                return
        self.tell_refused(len(acked) - removed)

    def tell_refused(self, count: int) -> None:
        """Report acks that came too late; after a write without an answer they may just have been written before."""
        self._leaving.pop(threading.get_ident(), None)
        if self.in_doubt:
            self.in_doubt = False
            return
        for _ in range(count):
            emit("broker", "broker.ack_refused")
