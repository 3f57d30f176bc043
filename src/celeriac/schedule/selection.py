"""Which scheduler sends an app's schedules."""

from celery import Celery

CELERIAC_SCHEDULER = "celeriac.schedule.scheduler:Scheduler"
_PERSISTENT_SCHEDULER = "celery.beat:PersistentScheduler"
_DATABASE_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
_ALIASES = {"celeriac": CELERIAC_SCHEDULER, "django": _DATABASE_SCHEDULER}


def _import_path(scheduler: str | type) -> str:
    if isinstance(scheduler, type):
        return f"{scheduler.__module__}:{scheduler.__qualname__}"
    return _ALIASES.get(scheduler) or ":".join(str(scheduler).replace(":", ".").rsplit(".", 1))


def is_celeriac_scheduler(scheduler: str | type) -> bool:
    """Return whether the value of `celery beat -S` or `beat_scheduler` names Celeriac's scheduler."""
    return _import_path(scheduler) == CELERIAC_SCHEDULER


def uses_database_scheduler(app: Celery) -> bool:
    """Return whether the app asks for django-celery-beat's scheduler, which Celeriac's replaces."""
    return _import_path(app.conf.beat_scheduler) == _DATABASE_SCHEDULER


def other_scheduler(app: Celery) -> str | None:
    """Return the app's scheduler if Celeriac's cannot replace it, and otherwise None."""
    configured = app.conf.beat_scheduler
    path = _import_path(configured)
    if path in (CELERIAC_SCHEDULER, _PERSISTENT_SCHEDULER, _DATABASE_SCHEDULER):
        return None
    return configured if isinstance(configured, str) else path
