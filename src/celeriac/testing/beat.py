"""Beat for a test: the real scheduler, which ticks only when it is asked to."""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from importlib import import_module
from typing import override
from unittest.mock import patch

from celery import Celery
from msgspec.structs import replace

from celeriac.coordination import LeaseTerm
from celeriac.errors import TestingError
from celeriac.internals.python import cached_property
from celeriac.runtime import runtime_of
from celeriac.schedule import reading, scheduler
from celeriac.schedule.dispatch import DueSchedule, ScheduleDispatcher, Step
from celeriac.schedule.ledger import ScheduleState
from celeriac.schedule.scheduler import Scheduler
from celeriac.schedule.tables import has_django_beat_tables
from celeriac.system.clock import SYSTEM, Clock

#: Longer than the intervals at which the scheduler looks for changed schedules.
_POLL_S = 60.0


@dataclass
class _Choice:
    """The schedules that fire until an epoch time, as names or globs, and the names of all that beat has read."""

    patterns: Sequence[str] = ("*",)
    until: float = 0.0
    known: set[str] = field(default_factory=set)

    def includes(self, name: str) -> bool:
        return any(_matches(name, pattern) for pattern in self.patterns)


def _matches(name: str, pattern: str) -> bool:
    return name == pattern or fnmatchcase(name, pattern)


def _choosing_dispatcher(choice: _Choice) -> type[ScheduleDispatcher]:
    class ChoosingDispatcher(ScheduleDispatcher):
        """Skips the occurrences of the other schedules, so that they are not caught up later."""

        @override
        def _decide_next_action(self, job: DueSchedule, term: LeaseTerm) -> Step:
            name, entry = job.declared.name, job.page.entry
            choice.known.add(name)
            step = super()._decide_next_action(job, term)
            if choice.includes(name) or entry.picked is not None:
                return step
            if not isinstance(step, ScheduleState) or step.picked is None:
                return step
            settled = max(step.picked, entry.settled, choice.until - job.declared.offset_s)
            return replace(entry, settled=settled, waiting=step.waiting)

    return ChoosingDispatcher


class SimulatedBeat:
    """Sends an app's planned, coded and stored schedules.

    Attributes:
        next_due_at: When a schedule is next due, as of the last tick.
    """

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._scheduler: Scheduler | None = None
        self._choice = _Choice()
        self._polls = 0
        self._must_look = True
        self.next_due_at = math.inf

    @cached_property
    def has_tables(self) -> bool:
        """Whether django-celery-beat has tables, and the test may use their database."""
        if not has_django_beat_tables():
            return False
        try:
            import_module("django_celery_beat.models").PeriodicTask.objects.exists()
        except AssertionError, RuntimeError:  # `SimpleTestCase` and pytest-django refuse the query.
            return False
        return True

    @contextmanager
    def choosing(self, schedules: str | Sequence[str] | None, until: float) -> Iterator[None]:
        """Send only the schedules with these names or globs during the block, which lasts until an epoch time.

        Raises:
            TestingError: If `schedules` has another type, or one of them has matched no schedule.
        """
        __tracebackhide__ = True
        if schedules is None:
            yield
            return
        patterns = [schedules] if isinstance(schedules, str) else schedules
        if not (isinstance(patterns, list | tuple | set) and all(isinstance(it, str) for it in patterns)):
            raise TestingError(
                "TEST-560",
                f"the schedules cannot be chosen by {schedules!r:.60}.",
                at="the argument `schedules`",
                fix='pass their names or globs, as in schedules=["nightly"], or [] for none',
            )
        choice = self._choice
        choice.patterns, choice.until = patterns, until
        try:
            yield
        finally:
            choice.patterns = ("*",)
        # A task may have stored the schedule during the block.
        for pattern in patterns:
            if not any(_matches(name, pattern) for name in choice.known):
                raise TestingError(
                    "TEST-561",
                    f'the app has no schedule "{pattern}".',
                    at="the argument `schedules`",
                    known=sorted(choice.known),
                    fix="name one of the known schedules",
                )

    def look_for_changes(self) -> None:
        """Make the next tick read the schedules that have changed, although no time may have passed."""
        self._must_look = True

    def tick(self) -> None:
        """Send the schedules that are due."""
        if self._scheduler is None:
            self._scheduler = self._create_scheduler()
        if self._must_look:
            self._must_look = False
            # One tick notices the first stored schedule and starts its reader, whose first poll is in the next.
            for _ in range(2):
                self._polls += 1
                self._scheduler.tick()
            self.next_due_at = self._scheduler.next_due_at
        while self.next_due_at <= time.time():
            self._scheduler.tick()
            self.next_due_at = self._scheduler.next_due_at

    def _create_scheduler(self) -> Scheduler:
        clock = Clock(SYSTEM.wall, lambda: SYSTEM.steady() + self._polls * _POLL_S)
        schedule_file = runtime_of(self._app).plan.folder / "beat"
        with (
            patch.object(reading, "has_django_beat_tables", return_value=self.has_tables),
            patch.object(scheduler, "ScheduleDispatcher", _choosing_dispatcher(self._choice)),
        ):
            return Scheduler(self._app, clock=clock, schedule_filename=str(schedule_file))

    def close(self) -> None:
        """Close the scheduler's connections."""
        if self._scheduler is not None:
            self._scheduler.close()
