"""Releases the permits of finished tasks, and publishes the tasks that are next.

A worker that batches its results releases permits with the same batch, before the results and the acknowledgements.
If it dies first, the tasks are redelivered, as if they had still been running.

A release names its run, so one that is repeated or arrives late cannot free the permit of another.

A batch of tasks cannot be larger than their limit's reservations. A process that runs short tasks of one limit in a
*series* therefore asks for reservations beyond the capacity. Each task of a series releases the previous one's permit
in the request that acquires its own, so the process holds only one.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial

from celeriac.backends.buffer import BUFFER
from celeriac.coordination.permits import MAX_HANDOFFS, Permit
from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.dispatcher import PermitDispatcher
from celeriac.flow.leases import validity_s
from celeriac.message import TaskMessage
from celeriac.system.backoff import Backoff
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop

_FIRST_RETRY_S, _LONGEST_RETRY_S = 0.1, 2.0
#: By then a permit or a reservation has expired, and the sweeper removes it.
_GIVE_UP_S = 120.0
_IDLE_S = 3600.0
#: Only the first requests of an outage are likely to have reached the store.
_MAX_IN_DOUBT = 100
#: A series asks for this many reservations for each task that has finished within this time, except the first two.
_AHEAD_PER_TASK, _RECENT_S = 4, 0.05


class _Series:
    """The latest tasks that one process has finished under a limit.

    Attributes:
        last: The permit of the latest one. It may have been released since.
    """

    def __init__(self) -> None:
        self.last: Permit | None = None
        self._finished_at: deque[float] = deque(maxlen=MAX_HANDOFFS // _AHEAD_PER_TASK + 2)

    def add(self, permit: Permit) -> None:
        self.last = permit
        self._finished_at.append(time.monotonic())

    def reservations_ahead(self) -> int:
        since = time.monotonic() - _RECENT_S
        return max(sum(at > since for at in self._finished_at.copy()) - 2, 0) * _AHEAD_PER_TASK


class _Unreleased:
    """The permits that one process has yet to release."""

    def __init__(self) -> None:
        self.batch: deque[Permit] = deque()
        self.series: dict[str, _Series] = {}
        self.failed: deque[tuple[Callable[[], None], float]] = deque()
        self.backoff = Backoff(_FIRST_RETRY_S, _LONGEST_RETRY_S)


class PermitReleaser:
    """Releases permits and reservations, and keeps trying in the background while the store is unavailable."""

    def __init__(self, context: FlowContext, dispatcher: PermitDispatcher) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._unreleased = ProcessLocal(_Unreleased)
        self._loop = BackgroundLoop("releases", self._retry, _LONGEST_RETRY_S)

    def release(
        self,
        permits: Sequence[Permit],
        reserve_for: timedelta = timedelta(),
        ahead: Mapping[str, int] | None = None,
    ) -> None:
        """Release permits now. `PermitStore.release` describes the options."""
        try:
            self._release(permits, reserve_for, ahead)
        except CoordinationError as error:
            for limit in dict.fromkeys(permit.limit for permit in permits):
                emit("flow", "limit.unleft", limit=limit, lease_s=validity_s(), error=error.message)
            self.retry_later(partial(self._release, permits, reserve_for))

    def release_if_granted(self, permit: Permit, reserve_for: timedelta) -> None:
        """Release a permit that was requested without a reply, once the store is available."""
        if len(self._unreleased.get().failed) < _MAX_IN_DOUBT:
            self.retry_later(partial(self._release, [permit], reserve_for))

    def cancel_reservations(self, message: TaskMessage, limits: Sequence[str]) -> None:
        """Cancel the reservations of a task that will not use them."""
        cancel = partial(self._dispatcher.cancel_reservations, message, limits)
        try:
            cancel()
        except CoordinationError as error:
            emit("flow", "limit.blind", task=message.name, error=error.message)
            self.retry_later(partial(cancel, is_late=True))

    def release_with_results(self, permits: Sequence[Permit], *, is_series: bool = False) -> None:
        """Release permits before this process next writes its results, or now if it does not batch them."""
        unreleased = self._unreleased.get()
        unreleased.batch.extend(permits)
        for permit in permits if is_series else ():
            unreleased.series.setdefault(permit.limit, _Series()).add(permit)
        BUFFER.defer_write(self.flush)

    def last_of_series(self, limit: str) -> Permit | None:
        """Return the permit of the latest finished task of a limit's series, if this process runs one."""
        series = self._unreleased.get().series.get(limit)
        return None if series is None else series.last

    def flush(self) -> None:
        """Release the permits that are waiting for the next batch of results."""
        unreleased, permits = self._unreleased.get(), []
        with suppress(IndexError):  # Another thread may take the last one.
            while unreleased.batch:
                permits.append(unreleased.batch.popleft())
        if permits:
            limits = {permit.limit for permit in permits if permit.limit in unreleased.series}
            self.release(
                permits, ahead={name: unreleased.series[name].reservations_ahead() for name in limits}
            )

    def _release(
        self, permits: Sequence[Permit], reserve_for: timedelta, ahead: Mapping[str, int] | None = None
    ) -> None:
        handoffs = self._context.permits.release(*permits, reserve_for=reserve_for, ahead=ahead)
        self._dispatcher.publish_released_tasks(handoffs)

    def retry_later(self, release: Callable[[], None]) -> None:
        """Call `release` in the background until it no longer raises `CoordinationError`, or is too late."""
        self._unreleased.get().failed.append((release, time.monotonic() + _GIVE_UP_S))
        self._loop.start()
        self._loop.wake()

    def _retry(self) -> float:
        unreleased = self._unreleased.get()
        while unreleased.failed:
            release, give_up_at = unreleased.failed[0]
            try:
                if time.monotonic() < give_up_at:
                    release()
            except CoordinationError:
                unreleased.failed.rotate(-1)  # One that the store refuses must not hold up the others.
                return unreleased.backoff.next_delay_s()
            unreleased.failed.popleft()
        unreleased.backoff.reset()
        return _IDLE_S
