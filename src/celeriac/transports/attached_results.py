"""Results that are stored in the same request as the acknowledgements of their messages.

If that request fails, a background loop retries each result by itself. Only the acknowledgement of its own message
waits for it, so that one result which cannot be stored stops no other task.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Hashable, Sequence
from contextlib import suppress
from typing import Any, Protocol, runtime_checkable

from celeriac.errors import BrokerUnavailable, CeleriacError
from celeriac.events import emit
from celeriac.system.loops import BackgroundLoop
from celeriac.system.pool_process import SLOT
from celeriac.transports.unacked import UnackedMessageTracker, acks_blocked_by

_RETRY_EVERY_S = 0.25
#: How long results are stored separately after a joint request has failed.
_PAUSE_S = 60.0


@runtime_checkable
class JointResultStore(Protocol):
    """A result backend that can add its write to a request of the broker."""

    def shares_server_with(self, pool: object) -> bool:
        """Return whether the broker's connection pool reaches the same database, as the same user."""

    def write_along(self, outcomes: Sequence[Any], *request: Any) -> Any:
        """Store outcomes and run a request, which takes effect only if they are stored. Return its reply."""

    def write_or_substitute(self, outcomes: list[Any]) -> None:
        """Store outcomes, replacing any that the store rejects permanently."""


class AttachedResults:
    """The unwritten results of one channel's acknowledged messages. Any thread may use it.

    Attributes:
        by_message: The results that wait for the next request, by the channel's references to their messages.
    """

    _store: JointResultStore
    _acks: UnackedMessageTracker

    def __init__(self) -> None:
        self.by_message: dict[Hashable, Any] = {}
        #: The results that the loop retries.
        self._detached: dict[Hashable, Any] = {}
        self._paused_until = 0.0
        self._loop = BackgroundLoop("attached-results", self._retry, _RETRY_EVERY_S, on_error=_report_error)
        self._loop_lock = threading.Lock()

    @property
    def is_healthy(self) -> bool:
        """Whether no joint request has failed recently."""
        return not self._detached and time.monotonic() >= self._paused_until

    def acknowledge(
        self, acks: UnackedMessageTracker, delivery_tag: str, store: JointResultStore, outcome: Any
    ) -> None:
        """Buffer the acknowledgement of a message together with its result."""
        self._store, self._acks = store, acks
        if not acks.holds(delivery_tag):
            # If the server has lost the message, no other run will store a result.
            self._write_later({object(): outcome})
        elif self.is_healthy:
            self.by_message[acks.get(delivery_tag)] = outcome
            acks.ack(delivery_tag)
        else:
            self._write_later({acks.ack_later(delivery_tag): outcome})

    def take(self, acked: Sequence[Hashable]) -> dict[Hashable, Any]:
        """Remove and return the results of some messages. The caller must pass them to `write_along`."""
        if not self.by_message:
            return {}
        return {held: outcome for held in acked if (outcome := self.by_message.pop(held, None)) is not None}

    def write_along(self, outcomes: dict[Hashable, Any], *request: Any) -> Any:
        """Store results together with the request that acknowledges their messages, and return its reply.

        Raises:
            BrokerUnavailable: If it fails for any reason. It may have taken effect.
        """
        try:
            return self._store.write_along(list(outcomes.values()), *request)
        except BaseException as error:
            self._paused_until = time.monotonic() + _PAUSE_S
            self._acks.withhold(outcomes)
            self._write_later(outcomes)
            if isinstance(error, BrokerUnavailable) or not isinstance(error, CeleriacError):
                raise
            raise acks_blocked_by(error) from error

    def close(self) -> None:
        """Try to store the results that are left, and keep retrying for as long as the process lives."""
        if outcomes := self.take(list(self.by_message)):
            self._acks.withhold(outcomes)
            self._write_later(outcomes)
        with suppress(Exception):  # The loop reports it.
            for held, outcome in self._detached.copy().items():
                self._write(held, outcome)

    def _write_later(self, outcomes: dict[Hashable, Any]) -> None:
        with self._loop_lock:
            self._detached.update(outcomes)
            self._loop.start()

    def _retry(self) -> None:
        errors = []
        for held, outcome in self._detached.copy().items():
            try:
                self._write(held, outcome)
            except Exception as error:
                errors.append(error)
        SLOT.report_result_store(is_available=not errors)
        if errors:
            raise errors[0]
        with self._loop_lock:
            if not self._detached:
                self._loop.stop()

    def _write(self, held: Hashable, outcome: Any) -> None:
        self._store.write_or_substitute([outcome])
        # Release first, so that a closing channel finds either the result or its acknowledgement.
        self._acks.release_withheld(held)
        self._detached.pop(held, None)


def _report_error(error: Exception) -> None:
    emit("broker", "broker.acks_wait", error=str(error))
