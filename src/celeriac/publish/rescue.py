"""Sends the tasks that a stopping worker of 0.7 has left in a spool that the plan does not declare."""

lazy from celery import Celery

from celeriac.events import emit
from celeriac.publish.draining import SpoolForwarder
from celeriac.publish.errors import NotSent
from celeriac.publish.spool import Spool
from celeriac.runtime import find_runtime


def forward_rescued(app: Celery) -> None:
    """Publish such tasks in the background, if this host has any. Every worker forwards a declared spool anyway."""
    runtime = find_runtime(app)
    if runtime is None or runtime.plan.sending.spool is not None:
        return
    spool = Spool.of(runtime.plan)
    try:
        if spool.stats().tasks:
            SpoolForwarder(app, spool, lambda: None, until_empty=True)
    except (NotSent, OSError) as error:
        emit("tasks", "spool.trouble", error=str(error))
