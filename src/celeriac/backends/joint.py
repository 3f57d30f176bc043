"""Lets a broker on the same server store the follow-ups of tasks together with their buffered results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from celeriac.backends.buffer import BUFFER, JointWrite, PendingResultWrite, ResultStore


class JointWriteMixin:
    """Mixin for a result backend that has `write_along`."""

    def shares_server_with(self, pool: object) -> bool:
        """Return whether the broker's connection pool reaches the same database, as the same user."""
        raise NotImplementedError

    def can_defer_writes_to(self, pool: object) -> bool:
        """Return whether results are being buffered for this pool's database, so that both share any outage."""
        return BUFFER.has_room and self.shares_server_with(pool)

    def write_with_outcome(self, write: Callable[[Any, Sequence[PendingResultWrite]], bool]) -> None:
        """Call `write` soon, and before the running task's message is acknowledged.

        It receives this backend and the buffered results, and returns whether it has passed them to `write_along`.
        Otherwise, they are stored after it. It is repeated for as long as it raises `ResultsUnavailable`.
        """
        BUFFER.defer_write(JointWrite(cast("ResultStore", self), write))
