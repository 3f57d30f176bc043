"""Spools what the broker refuses from a task that was acknowledged early, even if the plan declares no spool.

The broker no longer has such a task. Its retry, its next step or its dead letter is the only copy of the work, and
would end with the worker.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from celeriac.events import emit
from celeriac.message import TaskMessage
from celeriac.publish.draining import SpoolForwarder, drain_spool_before_exit
from celeriac.publish.errors import NotSent
from celeriac.publish.spool import Spool
from celeriac.runtime import find_runtime
from celeriac.system.forks import ProcessLocal

if TYPE_CHECKING:
    from celery import Celery

_POLL_S = 0.1

_forwarders: ProcessLocal[dict[Celery, SpoolForwarder]] = ProcessLocal(dict)


def rescue(app: Celery, messages: Sequence[TaskMessage], why: str) -> bool:
    """Spool messages, and publish them in the background. Return False if the spool cannot take them."""
    if (runtime := find_runtime(app)) is None:
        return False
    spool = Spool.of(runtime.plan)
    try:
        # A broker may accept part of a record, and would then get that part twice.
        spool.store_messages(*([message] for message in messages))
    except NotSent as error:
        emit("tasks", "spool.trouble", error=error.message)
        return False
    for message in messages:
        emit("tasks", "send.spooled", task_id=message.id, queue=message.queue, why=why)
    forward_rescued(app)
    return True


def forward_rescued(app: Celery) -> None:
    """Publish the rescued messages of this host in the background, if there are any."""
    if (spool := _undeclared_spool(app)) is None:
        return
    forwarders = _forwarders.get()
    # No thread can be started while the interpreter is shutting down.
    with suppress(RuntimeError):
        if app not in forwarders:
            forwarders[app] = SpoolForwarder(app, spool, lambda: None, until_empty=True)
        forwarders[app].start()


def wait_for_rescued(app: Celery, since: float, may_wait: Callable[[], bool]) -> None:
    """Delay a worker's exit until its rescued messages are published, because its disk may be deleted with it.

    Args:
        since: When the worker started, in epoch seconds. An older message shows that the disk outlasts a worker.
        may_wait: Returns False once the worker has to exit.
    """
    if (spool := _undeclared_spool(app)) is None:
        return
    forward_rescued(app)
    with suppress(NotSent):
        while may_wait() and (spool.stats().oldest or 0) >= since:
            time.sleep(_POLL_S)
    drain_spool_before_exit(app, spool)


def _undeclared_spool(app: Celery) -> Spool | None:
    """Return the spool if it has tasks and is not in the plan. Every worker forwards a declared one anyway."""
    runtime = find_runtime(app)
    if runtime is None or runtime.plan.sending.spool is not None:
        return None
    spool = Spool.of(runtime.plan)
    try:
        return spool if spool.stats().tasks else None
    except (NotSent, OSError) as error:
        emit("tasks", "spool.trouble", error=str(error))
        return None
