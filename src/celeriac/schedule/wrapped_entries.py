"""Passes beat's occurrences through the wrappers of Celery's `Scheduler.apply_entry`.

Sentry's cron monitors and Datadog's beat spans hook into that method, which Celeriac's scheduler has no other use for.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Any, override

from celery import Celery, beat
from celery.schedules import BaseSchedule, schedule

from celeriac.internals.kombu import is_wrapped
from celeriac.publish.publisher import Publisher
from celeriac.schedule.cron import CronTimes
from celeriac.schedule.planned import CustomScheduleTimes
from celeriac.schedule.sending import ScheduledTask, SchedulePublisher
from celeriac.schedule.slots import DeclaredSchedule, IntervalTimes, without_date_range


class BeatPublisher(SchedulePublisher):
    """The publisher of a running beat. Manual runs and backfills do not use it, because no monitor expects them."""

    def __init__(self, app: Celery) -> None:
        super().__init__(app)
        #: For each schedule: the id of its latest task, and the options as the wrappers left them.
        self._latest: dict[str, tuple[str, Mapping[str, Any]]] = {}

    def _publish_scheduled_task(self, task: ScheduledTask, publisher: Publisher) -> None:
        publish, name = super()._publish_scheduled_task, task.declared.name
        if not is_wrapped(beat.Scheduler, "apply_entry"):
            publish(task, publisher)
            return

        def send(options: Mapping[str, Any]) -> None:
            if options != task.declared.options:
                self._latest[name] = task.task_id, options
            publish(task._replace(declared=replace(task.declared, options=options)), publisher)

        latest_id, options = self._latest.get(name, ("", {}))
        if latest_id == task.task_id:
            send(options)  # A repeated attempt must not open a second check-in, which nothing would close.
            return
        scheduler = _EntrySender(self._app, send)
        scheduler.apply_entry(_entry_of(self._app, task.declared), producer=publisher)
        if scheduler.error is not None:
            raise scheduler.error


class _EntrySender(beat.Scheduler):
    """The scheduler that a wrapper sees. It keeps the error of its send, which `apply_entry` would only log."""

    def __init__(self, app: Celery, send: Callable[[Mapping[str, Any]], None]) -> None:
        super().__init__(app, lazy=True)
        self._send = send
        self.error: Exception | None = None

    @override
    def apply_async(self, entry: Any, producer: Any = None, advance: bool = True, **_: Any) -> None:
        try:
            self._send(entry.options)
        except Exception as error:
            self.error = error


def _entry_of(app: Celery, declared: DeclaredSchedule) -> beat.ScheduleEntry:
    options = dict(declared.options)
    if "headers" in options:
        options["headers"] = deepcopy(options["headers"])  # A wrapper adds its own in place.
    return beat.ScheduleEntry(
        declared.name,
        declared.task,
        schedule=_celery_schedule_of(declared),
        args=declared.args,
        kwargs=declared.kwargs,
        options=options,
        app=app,
    )


def _celery_schedule_of(declared: DeclaredSchedule) -> BaseSchedule:
    times = declared.slots and without_date_range(declared.slots)
    if isinstance(times, CronTimes):
        return times.as_crontab()
    if isinstance(times, IntervalTimes):
        return schedule(times.every)
    return times.foreign if isinstance(times, CustomScheduleTimes) else BaseSchedule()
