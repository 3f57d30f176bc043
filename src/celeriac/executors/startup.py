"""Set-up that every worker needs, whichever executor it uses. Only workers import this module."""

from __future__ import annotations

import os
import signal
from importlib import import_module
from typing import Any

from billiard.common import REMAP_SIGTERM
from celery import signals
from celery.apps.worker import install_worker_term_handler
from celery.concurrency import get_implementation

from celeriac.compat.configuration import write_settings
from celeriac.compat.worker import make_event_dispatcher_thread_safe, make_shutdown_signal_lock_reentrant
from celeriac.errors import AppError
from celeriac.events import emit
from celeriac.executors.cold_shutdown import defer_cold_shutdown, send_sigquit_after
from celeriac.executors.executor_choice import executor_of_pool_class
from celeriac.executors.fork_hazards import warn_of_fork_hazards
from celeriac.executors.time_limits import unenforced_time_limit_warnings
from celeriac.plan.check import check_disk_durability
from celeriac.system.children import REPORT_EDITS_VARIABLE
from celeriac.system.posix import require_posix
from celeriac.system.task_commands import COMMANDS
from celeriac.worker.edits import report_edits


def on_worker_init(sender: Any, **_: Any) -> None:
    """Finish setting up a worker once its logging and signal handlers are in place. Connected to `worker_init`."""
    try:
        require_posix("a worker")
    except AppError as error:
        # Celery would log any other exception, and continue.
        raise SystemExit(str(error)) from None
    make_shutdown_signal_lock_reentrant()
    make_event_dispatcher_thread_safe(sender.app)
    # By then, the handlers of `worker_init` have run, and the worker has not started its own threads.
    signals.celeryd_after_setup.connect(warn_of_fork_hazards, weak=False, dispatch_uid=__name__)
    signals.worker_ready.connect(_on_worker_ready, weak=False, dispatch_uid=__name__)


def _on_worker_ready(sender: Any, **_: Any) -> None:
    worker = sender.controller
    if not hasattr(worker.app, "celeriac"):
        return
    if REMAP_SIGTERM == "SIGQUIT":
        _install_warm_then_cold_sigterm_handler(worker)
    executor = executor_of_pool_class(get_implementation(worker.pool_cls))
    if executor in ("asyncio", "gevent", "eventlet"):
        COMMANDS.track_shared_process()
    if executor in ("gevent", "eventlet"):
        _run_cold_shutdown_in_greenlet(executor)
    else:
        defer_cold_shutdown(worker, runs_tasks_in_main_thread=executor == "solo")
    _warn_of_unenforced_time_limits(worker, executor)
    for warning in check_disk_durability(worker.app.celeriac.plan):
        emit("worker", "app.misconfigured", problem=warning)
    if os.environ.get(REPORT_EDITS_VARIABLE):
        report_edits(worker.app.celeriac.plan.folder)


def _run_cold_shutdown_in_greenlet(library: str) -> None:
    """Move Celery's handler of SIGQUIT out of the library's hub, where its wait for the running tasks would raise."""
    handler = signal.getsignal(signal.SIGQUIT)
    if callable(handler):
        spawn = import_module(library).spawn
        signal.signal(signal.SIGQUIT, lambda number, _frame: spawn(handler, number, None))


def _warn_of_unenforced_time_limits(worker: Any, executor: str | None) -> None:
    if executor is not None and executor != "prefork":
        queues = worker.app.amqp.queues.consume_from
        for warning in unenforced_time_limit_warnings(
            worker.app, executor, queues, f"worker {worker.hostname}"
        ):
            emit("worker", "app.misconfigured", problem=warning)


def _install_warm_then_cold_sigterm_handler(worker: Any) -> None:
    """Make SIGTERM start a warm shutdown, which turns cold when the soft shutdown timeout expires.

    Celery's own handler for `REMAP_SIGTERM=SIGQUIT` sleeps for the whole timeout, even if the tasks finish earlier.
    """
    conf = worker.app.conf

    def start_cold_shutdown_timer(_worker: object) -> None:
        timeout_s = conf.worker_soft_shutdown_timeout
        write_settings(conf, worker_soft_shutdown_timeout=0)
        # A second SIGTERM finds a timeout of 0 and cancels the tasks, as it does in Celery.
        send_sigquit_after(timeout_s)

    install_worker_term_handler(worker, how="Warm", callback=start_cold_shutdown_timer, exitcode=os.EX_OK)
