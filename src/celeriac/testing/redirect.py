"""Temporary redirection of a Celery app to the broker, result backend and records of one test."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace as replaced
from pathlib import Path

from celery import Celery
from celery.worker import state
from msgspec.structs import replace

from celeriac.app.setup.flow import create_flow_control
from celeriac.app.setup.settings import broker_transport_options_from_plan
from celeriac.compat.celery import default_and_current_apps, disconnect_app, set_default_and_current_apps
from celeriac.compat.configuration import write_settings
from celeriac.deadletters import LetterPublisher
from celeriac.payloads import install_payload_store
from celeriac.plan import Outbox, Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.runtime import attach_runtime, runtime_of
from celeriac.system.posix import IS_POSIX
from celeriac.testing import memory_broker
from celeriac.units import parse_duration
from celeriac.worker.run_log import forget_run_log

#: These variables override the app's settings, so a test can never reach the project's real broker.
BROKER_VARIABLES = ("CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
RESULTS_VARIABLE = "CELERY_RESULT_BACKEND"
BROKER_FILE = "broker.db"
#: A test's broker does not have to survive a power failure.
_BROKER = f"{BROKER_FILE}?durability=relaxed"
_RESULTS = "results.db"
_RECORDS = "records.db"
#: No lease may expire, however much time a test skips.
_FOR_EVER = "36500d"


def temporary_sqlite_broker_url(folder: Path) -> str:
    """Return the URL of a test's SQLite broker."""
    return f"sqlite:///{folder / _BROKER}"


def plan_with_stores_in_folder(plan: Plan, folder: Path, *, is_simulated: bool = False) -> Plan:
    """Return a copy of the plan that stores all of its data in `folder`.

    Args:
        is_simulated: Whether the test has no real worker, and its clock can jump.
    """
    # The outbox belongs to the application's transactions, so it stays in a PostgreSQL broker's database.
    outbox = None if plan.outbox_url is None else Outbox(database=plan.outbox_url)
    broker = temporary_sqlite_broker_url(folder)
    queues = plan.queues
    beat = plan.beat
    if is_simulated:
        broker = f"{broker}&lease={_FOR_EVER}" if IS_POSIX else memory_broker.URL
        beat = replace(beat, lease=parse_duration(_FOR_EVER))
        # Nothing would make room for a sender or a task that waits at a full queue.
        queues = {name: replace(queue, max_length=None) for name, queue in queues.items()}
    return replace(
        plan,
        broker=broker,
        brokers=(),
        results=f"sqlite:///{folder / _RESULTS}",
        state=f"sqlite:///{folder / _RECORDS}",
        coordination=f"sqlite:///{folder / _RECORDS}",
        sending=replace(plan.sending, outbox=outbox),
        payloads=plan.payloads and replace(plan.payloads, store=str((folder / "payloads").absolute())),
        queues=queues,
        beat=beat,
        metrics=None,
        folder=folder,
    )


@contextmanager
def redirect_app_to_temporary_stores(
    app: Celery, folder: Path, *, is_simulated: bool = False
) -> Iterator[Plan]:
    """Make the app, and any process started during the block, store its data in `folder`. Yield the relocated plan."""
    before = runtime_of(app)
    plan = plan_with_stores_in_folder(before.plan, folder, is_simulated=is_simulated)
    environ = {
        **dict.fromkeys(BROKER_VARIABLES, plan.broker),
        RESULTS_VARIABLE: f"sqlite:///{folder / _RESULTS}",
    }
    settings = {
        "broker_transport_options": broker_transport_options_from_plan(plan)
        if capabilities_of(plan.broker).is_ours
        else {},
        "broker_transport": None,
        "broker_use_ssl": False,
        "task_always_eager": False,
    }
    saved_settings = {name: app.conf[name] for name in settings}
    saved_environ = {name: os.environ.get(name) for name in environ}
    saved_apps = default_and_current_apps()
    sink = LetterPublisher(app, plan.letters.queue)
    os.environ.update(environ)
    write_settings(app.conf, **settings)
    attach_runtime(app, replaced(before, plan=plan, sink=sink, flow=create_flow_control(plan, app)))
    install_payload_store(app, plan)
    app.set_current()
    app.set_default()
    disconnect_app(app)
    _forget_earlier_tasks(app)
    try:
        yield plan
    finally:
        sink.close()
        for name, value in saved_environ.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
        write_settings(app.conf, **saved_settings)
        attach_runtime(app, before)
        install_payload_store(app, before.plan)
        set_default_and_current_apps(*saved_apps)
        disconnect_app(app)
        _forget_earlier_tasks(app)


def _forget_earlier_tasks(app: Celery) -> None:
    forget_run_log(app)
    # Celery keeps the ids of expired and revoked tasks for the whole process, and an occurrence of a schedule has the
    # same id in every test.
    state.revoked.clear()
    state.revoked_stamps.clear()
