"""The few stored schedules that need attention, according to the leading beat.

Beat examines every stored schedule anyway. It publishes their names in one small document, so that `doctor`, the
console and the metrics do not have to read all schedules.
"""

from collections.abc import Callable, Iterable
from heapq import nlargest

from celeriac.coordination import LeaseTerm
from celeriac.schedule.dispatch import ScheduleDispatcher
from celeriac.schedule.stored import StoredSchedules, logging_store_errors
from celeriac.system.clock import Clock

#: The number of schedules of each kind.
WATCHLIST_SIZE = 20
_INTERVAL_S = 5.0


class WatchlistWriter:
    """Publishes the schedules that are invalid, failing, held up by their last run, or due first."""

    def __init__(self, schedules: StoredSchedules, dispatcher: ScheduleDispatcher, clock: Clock) -> None:
        self._schedules = schedules
        self._troubled = dispatcher.troubled
        self._clock = clock
        self._next_write_at = 0.0
        #: Whether a schedule was processed since the list was published.
        self.is_outdated = False

    def update(self, term: LeaseTerm, first_due: Callable[[int], Iterable[str]]) -> None:
        """Publish the list if it may have changed, at most every five seconds."""
        if self._clock.steady() < self._next_write_at or not (
            self.is_outdated or any(self._troubled.values())
        ):
            return
        self._next_write_at = self._clock.steady() + _INTERVAL_S
        with logging_store_errors():
            names = set(first_due(WATCHLIST_SIZE))
            for severities in filter(None, self._troubled.values()):
                worst = nlargest(WATCHLIST_SIZE, severities, key=severities.__getitem__)
                # Beat does not look at an invalid schedule again, so it would not notice its deletion.
                for name in set(worst) - self._schedules.ledger.read_many(worst).keys():
                    del severities[name]
                names.update(worst)
            self.is_outdated = not self._schedules.write_watchlist(sorted(names), term)
