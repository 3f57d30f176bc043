"""Results that are stored in the same request as the acknowledgements of their messages.

If that request fails, the results go to the result buffer, whose thread retries them and replaces any that cannot be
stored. No acknowledgement is sent until it has succeeded.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, Protocol, runtime_checkable

from celeriac.errors import BrokerUnavailable, CeleriacError, ResultsUnavailable
from celeriac.transports.unacked import acks_blocked_by


@runtime_checkable
class JointResultStore(Protocol):
    """A result backend that can add its write to a request of the broker."""

    def shares_server_with(self, pool: object) -> bool:
        """Return whether the broker's connection pool reaches the same database, as the same user."""

    def write_along(self, outcomes: Sequence[Any], *request: Any) -> Any:
        """Store outcomes and run a request, which takes effect only if they are stored. Return its reply."""

    def write_in_background(self, outcomes: Sequence[Any], on_written: Callable[[], object]) -> None:
        """Store outcomes in another thread, which retries until it succeeds."""


class AttachedResults:
    """The unwritten results of one channel's acknowledged messages. Any thread may use it.

    Attributes:
        by_message: The results, by the channel's references to their messages.
        is_refused: Whether the server has rejected a joint request for a reason that will last.
    """

    store: JointResultStore

    def __init__(self, wake: Callable[[], None]) -> None:
        self.by_message: dict[Hashable, Any] = {}
        self.is_refused = False
        self._wake = wake
        #: One token for each group of results that the buffer has yet to write.
        self._detached: set[object] = set()

    def take(self, acked: Sequence[Hashable]) -> list[Any]:
        """Remove and return the results of some messages. The caller must pass them to `write_along`."""
        if not self.by_message:
            return []
        return [outcome for held in acked if (outcome := self.by_message.pop(held, None)) is not None]

    def write_along(self, outcomes: Sequence[Any], *request: Any) -> Any:
        """Store results together with the request that acknowledges their messages, and return its reply.

        Raises:
            BrokerUnavailable: If it fails for any reason. It may have taken effect.
        """
        try:
            return self.store.write_along(outcomes, *request)
        except BaseException as error:
            self.detach(outcomes)
            if isinstance(error, BrokerUnavailable) or not isinstance(error, CeleriacError):
                raise
            self.is_refused |= not isinstance(error, ResultsUnavailable)
            raise acks_blocked_by(error) from error

    def detach(self, outcomes: Sequence[Any]) -> None:
        """Leave results to the result buffer."""
        if outcomes:
            self._detached.add(token := object())
            self.store.write_in_background(outcomes, partial(self._on_written, token))

    def _on_written(self, token: object) -> None:
        self._detached.discard(token)
        self._wake()

    @property
    def is_retrying(self) -> bool:
        """Whether the buffer has yet to write results that were detached."""
        return bool(self._detached)
