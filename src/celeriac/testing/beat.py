"""Beat for a test: the real scheduler, which ticks only when it is asked to."""

import math
import time
from importlib import import_module
from unittest.mock import patch

from celery import Celery

from celeriac.internals.python import cached_property
from celeriac.runtime import runtime_of
from celeriac.schedule import reading
from celeriac.schedule.scheduler import Scheduler
from celeriac.schedule.tables import has_django_beat_tables
from celeriac.system.clock import SYSTEM, Clock

#: Longer than the intervals at which the scheduler looks for changed schedules.
_POLL_S = 60.0


class SimulatedBeat:
    """Sends an app's planned, coded and stored schedules.

    Attributes:
        next_due_at: When a schedule is next due, as of the last tick.
    """

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._scheduler: Scheduler | None = None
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
        with patch.object(reading, "has_django_beat_tables", return_value=self.has_tables):
            return Scheduler(self._app, clock=clock, schedule_filename=str(schedule_file))

    def close(self) -> None:
        """Close the scheduler's connections."""
        if self._scheduler is not None:
            self._scheduler.close()
