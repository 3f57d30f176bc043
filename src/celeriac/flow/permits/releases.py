"""Releases the permits of finished tasks, and publishes the tasks that are next.

A release names its run, so one that is repeated or arrives late cannot free the permit of another.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial

from celeriac.coordination.permits import NO_RUN, Permit
from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.permits.dispatcher import PermitDispatcher
from celeriac.flow.permits.leases import validity_s
from celeriac.message import TaskMessage
from celeriac.system.retry_queue import RetryQueue

#: By then a permit or a reservation has expired, and the sweeper removes it.
_GIVE_UP_S = 120.0
#: Only the first requests of an outage are likely to have reached the store.
_MAX_IN_DOUBT = 100


class PermitReleaser:
    """Releases permits and reservations, and keeps trying in the background while the store is unavailable."""

    def __init__(self, context: FlowContext, dispatcher: PermitDispatcher) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._failed = RetryQueue("releases", give_up_s=_GIVE_UP_S, capacity=10_000)

    def release(
        self,
        permits: Sequence[Permit],
        reserve_for: timedelta = timedelta(),
        is_still_needed: Callable[[], bool] | None = None,
    ) -> None:
        """Release permits now, and keep them reserved for their tasks for `reserve_for`.

        Args:
            is_still_needed: Asked after a release that an outage has delayed. If it is false, the reservations go.
        """

        def release_late() -> None:
            self._dispatcher.release_permits(permits, reserve_for)
            if is_still_needed is not None and not is_still_needed():
                self._dispatcher.release_permits([it._replace(run=NO_RUN) for it in permits], timedelta())

        try:
            self._dispatcher.release_permits(permits, reserve_for)
        except CoordinationError as error:
            for limit in dict.fromkeys(permit.limit for permit in permits):
                emit("flow", "limit.unleft", limit=limit, lease_s=validity_s(), error=error.message)
            self.retry_later(release_late)

    def release_if_granted(self, permit: Permit, reserve_for: timedelta) -> None:
        """Release a permit that was requested without a reply, once the store is available."""
        self.settle_later(partial(self._dispatcher.release_permits, [permit], reserve_for))

    def settle_later(self, settle: Callable[[], None]) -> None:
        """Like `retry_later`, for the follow-up of a request that may not have reached the store."""
        if len(self._failed) < _MAX_IN_DOUBT:
            self.retry_later(settle)

    def cancel_reservations(self, message: TaskMessage, limits: Sequence[str]) -> None:
        """Cancel the reservations of a task that will not use them."""
        cancel = partial(self._dispatcher.cancel_reservations, message, limits)
        try:
            cancel()
        except CoordinationError as error:
            emit("flow", "limit.blind", task=message.name, error=error.message)
            self.retry_later(partial(cancel, is_late=True))

    def retry_later(self, release: Callable[[], bool | None]) -> None:
        """Call `release` in the background while it returns False or raises `CoordinationError`, until too late."""
        self._failed.add(release)
