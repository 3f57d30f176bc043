"""Keeps the results of encrypted tasks readable until the last worker that cannot decrypt them has stopped.

A worker's main process looks for such workers, and notes in the record of releases when there are none. Every process
that stores results follows that record.
"""

import time
from contextlib import closing, suppress
from typing import Any

from celery import Celery

from celeriac.app.deployment.releases import mark_earlier_releases_as_stopped, read_releases
from celeriac.app.setup.broker_selection import supports_remote_control
from celeriac.errors import CeleriacError
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.runtime import configured_plan
from celeriac.security import message_guard_of
from celeriac.system.alive import process_may_be_alive
from celeriac.system.deadlines import deadline
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.admin import name_consumer_after_its_worker
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings

_READ_EVERY_S = 1.0
_LOOK_EVERY_S = 5.0
_REPLY_TIMEOUT_S = 2.0


class _EarlierReleases:
    """One process's view of the record. Once that has no running release without decryption, it is not read again."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._may_run = _may_earlier_release_run(plan)
        self._next_read = 0.0

    def may_run(self) -> bool:
        if self._may_run and time.monotonic() >= self._next_read:
            with suppress(CeleriacError, OSError), deadline(_READ_EVERY_S):
                self._may_run = _may_earlier_release_run(self._plan)
            self._next_read = time.monotonic() + _READ_EVERY_S
        return self._may_run


def postpone_result_encryption(app: Celery) -> None:
    """Keep a starting worker's results readable while workers that cannot decrypt them may be running."""
    guard = message_guard_of(app)
    if guard is None or not guard.has_keys:
        return
    plan = configured_plan(app)
    with suppress(CeleriacError, OSError):
        guard.has_earlier_workers = _EarlierReleases(plan).may_run
        if (
            _may_earlier_release_run(plan)
            and capabilities_of(plan.broker).has_view
            and not _list_workers(app)
        ):
            mark_earlier_releases_as_stopped(plan)


def watch_earlier_workers(app: Celery) -> None:
    """Look in the background until every running worker has confirmed that it decrypts results."""
    guard = message_guard_of(app)
    if guard is None or not guard.has_earlier_workers() or not supports_remote_control(app):
        return
    plan = configured_plan(app)
    # Without leases, nothing shows a worker that is finishing its last tasks.
    graces_s = [pool.grace.total_seconds() for pool in plan.pools.values()]
    quiet_s = 0.0 if capabilities_of(plan.broker).has_view else max(graces_s, default=0.0) + _LOOK_EVERY_S
    seen_at = time.monotonic()

    def look() -> None:
        nonlocal seen_at
        if not guard.has_earlier_workers():
            loop.stop()
        elif not _do_all_workers_decrypt(app):
            seen_at = time.monotonic()
        elif time.monotonic() - seen_at >= quiet_s:
            mark_earlier_releases_as_stopped(plan)

    loop = BackgroundLoop("earlier workers", look, _LOOK_EVERY_S)
    loop.start()


def _may_earlier_release_run(plan: Plan) -> bool:
    return any(not (each.manifest.decrypts_results or each.has_stopped) for each in read_releases(plan))


def _do_all_workers_decrypt(app: Celery) -> bool:
    names = _list_workers(app)
    if not names:  # This worker is missing too, so the list proves nothing.
        return False
    replies: Any = app.control.broadcast(
        "celeriac_worker", {"stopping": True}, sorted(names), reply=True, timeout=_REPLY_TIMEOUT_S
    )
    return names <= {name for reply in replies for name in reply if reply[name].get("decrypts_results")}


def _list_workers(app: Celery) -> set[str]:
    """Return the names of the live workers, except those that consume only the queues of other apps."""
    plan = configured_plan(app)
    if capabilities_of(plan.broker).has_view:
        with closing(open_admin(BrokerSettings.from_plan(plan))) as admin:
            consumers = map(name_consumer_after_its_worker, admin.consumers())
        consumed = {
            each.name: set(each.queues)
            for each in consumers
            if "@" in each.name and not each.is_expired and process_may_be_alive(each.host, each.pid)
        }
    else:
        replies: dict[str, Any] = app.control.inspect(timeout=_REPLY_TIMEOUT_S).active_queues() or {}
        consumed = {name: {queue["name"] for queue in queues} for name, queues in replies.items()}
    return {name for name, queues in consumed.items() if not queues or not queues.isdisjoint(app.amqp.queues)}
