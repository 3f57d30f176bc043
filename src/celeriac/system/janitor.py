"""The janitor: the one thread of a process that deletes data whose retention period has ended.

`celeriac.app.services.retention` lists the chores of a worker, and docs/reference/retention.md lists what they delete.
"""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.system.clock import SYSTEM, Clock
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop

#: How long one call of a chore should take. It may hold SQLite's write lock, or block every greenlet.
SLICE_S = 0.05
_FIRST_DELAY_S = 2.0
#: A chore with a backlog pauses for this multiple of its running time, so that tasks get most of a store's capacity.
_PAUSE_FACTOR = 2
_REMOVE_TIMEOUT_S = 1.0


class Chore(msgspec.Struct, frozen=True, eq=False):
    """One kind of periodic deletion. Any number of processes may run it at the same time.

    Attributes:
        name: What it deletes, as a plural noun for the log.
        run: Deletes a bounded batch, and returns a true value if more may remain. If nothing has expired, it should
            make at most one request.
        every_s: The delay after a run that has left nothing, or has failed.
        failure_event: The event that reports an exception, with the fields `chore` and `error`.
    """

    name: str
    run: Callable[[], object]
    every_s: float = 60.0
    failure_event: str = "janitor.failed"


class Janitor:
    """Runs chores in turn. It has a thread only while it has chores, and sleeps until the next one is due."""

    def __init__(self, clock: Clock = SYSTEM) -> None:
        self._clock = clock
        self._due_at: dict[Chore, float] = {}
        self._running: Chore | None = None
        self._changed = threading.Condition()
        self._loop = BackgroundLoop("janitor", self._run_next, _FIRST_DELAY_S)

    def add(self, *chores: Chore) -> None:
        """Start running chores. The first run is early, because the process may be short-lived."""
        with self._changed:
            for chore in chores:
                self._due_at[chore] = self._clock.steady() + min(_FIRST_DELAY_S, chore.every_s)
                self._loop.start()
                self._loop.wake()

    def remove(self, *chores: Chore) -> None:
        """Stop running chores, and wait briefly if one of them is running."""
        with self._changed:
            for chore in chores:
                self._due_at.pop(chore, None)
            if not self._due_at:
                self._loop.stop()
            self._changed.wait_for(lambda: self._running not in chores, _REMOVE_TIMEOUT_S)

    @contextmanager
    def running(self, *chores: Chore) -> Iterator[None]:
        """Run chores for the duration of the block."""
        self.add(*chores)
        try:
            yield
        finally:
            self.remove(*chores)

    def _run_next(self) -> float:
        """Run the most overdue chore, or return the time until one is due."""
        with self._changed:
            if not self._due_at:
                return math.inf
            chore = min(self._due_at, key=self._due_at.__getitem__)
            started_at = self._clock.steady()
            if self._due_at[chore] > started_at:
                return self._due_at[chore] - started_at
            self._running = chore
        delay_s = chore.every_s
        try:
            if chore.run():
                delay_s = min(delay_s, _PAUSE_FACTOR * (self._clock.steady() - started_at))
        except Exception as error:
            reason = error.message if isinstance(error, CeleriacError) else repr(error)
            emit("janitor", chore.failure_event, chore=chore.name, error=reason)
        with self._changed:
            self._running = None
            if chore in self._due_at:
                self._due_at[chore] = self._clock.steady() + delay_s
            self._changed.notify_all()
        return 0.0


_janitor = ProcessLocal(Janitor)


def get_janitor() -> Janitor:
    """Return this process's janitor. A forked child starts without chores."""
    return _janitor.get()
