"""Periodic tasks. Each occurrence of a schedule is sent once, however many beat processes run.

Schedules come from the plan, the app's settings and django-celery-beat's tables, or are stored at run time. The beat
that holds the lease sends the tasks and records them in a ledger in the coordination store. A task's id is derived from
its schedule and occurrence.

The scheduler class, `celeriac.schedule.scheduler:Scheduler`, is not imported here because only beat processes need
it.
"""

from celeriac.schedule.planned import PlannedSchedule

__all__ = ["PlannedSchedule"]
