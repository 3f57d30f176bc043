"""An application that writes down everything it can observe. It runs unchanged on stock Celery and on Celeriac.

The environment variable FEATURES selects optional parts, because some of them change how results are written.
"""

import ctypes
import gc
import json
import os
import signal
import sys
import threading

from billiard.process import current_process
from celery import Celery, Task, signals
from celery.concurrency import prefork
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from effects import FOLDER, note, until
from redis import Redis

BROKER, FEATURES = os.environ["BROKER"], os.environ.get("FEATURES", "").split()

if "django" in FEATURES:
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"

if os.environ["SYSTEM"] == "stock":
    app = Celery("shop", broker=BROKER, backend=BROKER)
    app.conf.update(
        task_default_queue="default",
        task_acks_late=True,
        task_reject_on_worker_lost=True,
        worker_prefetch_multiplier=1,
        worker_proc_alive_timeout=30,
    )
else:
    import celeriac

    app = celeriac.create_app(FOLDER / "celeriac.toml")
app.conf.update(worker_send_task_events=True, worker_lost_wait=1, worker_soft_shutdown_timeout=1)
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))


def hold_gil(gate):
    """Wait for a gate inside one C call, during which no other thread and no signal handler runs."""
    command = f"until [ -e '{FOLDER}/gate-{gate}' ]; do sleep 0.05; done"
    ctypes.PyDLL(None).system(command.encode())


def where():
    return "main" if current_process().name == "MainProcess" else "child"


def stored_state(task_id):
    """Return the state as another process would read it."""
    with Redis.from_url(BROKER) as client:
        stored = client.get(f"celery-task-meta-{task_id}")
    return json.loads(stored)["status"] if stored else "PENDING"


def observe(task_id, what):
    note(task_id, f"{what} in {where()} sees {stored_state(task_id)}")


@signals.worker_process_init.connect
def on_process_init(**_):
    gc.disable()
    note("worker", f"process_init {current_process().index}")


@signals.worker_process_shutdown.connect
def on_process_shutdown(exitcode, **_):
    note("exits", exitcode)


@signals.worker_ready.connect
def on_ready(sender, **_):
    if os.environ["SYSTEM"] == "stock":
        # Stock Celery deadlocks if SIGQUIT arrives while its event loop holds this lock, leaving nothing to compare.
        sender.hub._ready_lock = threading.RLock()
    note("pool", [isinstance(sender.pool, prefork.TaskPool), "prefork" in type(sender.pool).__module__])
    if "sigint" in FEATURES:
        previous = signal.getsignal(signal.SIGINT)
        signal.signal(signal.SIGINT, lambda *arguments: (note("worker", "sigint"), previous(*arguments)))
    if "late" in FEATURES:
        signals.task_received.connect(
            lambda request, **_: note(request.id, f"received in {where()}"), weak=False
        )
    if "django" in FEATURES:
        select(0)
    note("worker", "ready")


for name in ("worker_init", "worker_shutting_down", "worker_shutdown"):
    getattr(signals, name).connect(lambda signal, **_: note("worker", signal.name), weak=False)

if "signals" in FEATURES:

    def on_task_signal(signal, sender, task_id=None, request=None, **_):
        observe(task_id or (request or sender.request).id, signal.name)

    for name in ("task_prerun", "task_success", "task_retry", "task_failure", "task_postrun"):
        getattr(signals, name).connect(on_task_signal)

if "sentry" in FEATURES:
    import sentry_sdk
    from sentry_sdk.integrations.celery import CeleryIntegration
    from sentry_sdk.transport import Transport

    class SlowTransport(Transport):
        """Delivers events only when it is flushed, like a transport whose server is far away."""

        def __init__(self, options=None):
            super().__init__(options)
            self.waiting = []

        def capture_envelope(self, envelope):
            if (event := envelope.get_event()) and "exception" in event:
                self.waiting.append(event["exception"]["values"][-1]["value"])

        def flush(self, timeout, callback=None):
            while self.waiting:
                note("sentry", self.waiting.pop(0))

    sentry_sdk.init(
        "http://key@127.0.0.1:1/1",
        transport=SlowTransport,
        integrations=[CeleryIntegration()],
        default_integrations=False,
    )


class Observing(Task):
    def on_success(self, retval, task_id, args, kwargs):
        observe(task_id, "on_success")

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        observe(task_id, "on_retry")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        observe(task_id, "on_failure")

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        observe(task_id, "after_return")


def raise_(error):
    raise error


def crash_once(task):
    if not (marker := FOLDER / f"crashed-{task.request.id}").exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def clean_up_slowly(task):
    try:
        until("never")
    finally:
        note(task.request.id, "cleaning up")
        until("cleaned")
        note(task.request.id, "cleaned up")


def wait_then_clean_up(task):
    try:
        until(task.request.id)
    finally:
        note(task.request.id, "cleaned up")


def catch(kind):
    def run(task):
        try:
            until("never")
        except kind as error:
            return type(error).__name__

    return run


def describe_process(task):
    numbers = (signal.SIGINT, signal.SIGHUP, signal.SIGALRM, signal.SIGPIPE, signal.SIGUSR2)
    handlers = [signal.getsignal(number) for number in numbers]
    request = task.request
    return {
        "name": current_process().name.rpartition("-")[0],
        "gc": gc.isenabled(),
        "signals": [getattr(handler, "__name__", str(handler)) for handler in handlers],
        "request": [
            request.retries,
            request.is_eager,
            request.called_directly,
            request.hostname.split("@")[0],
        ],
    }


def link_argument_to_itself(task):
    task.request.args[1]["self"] = task.request.args[1]
    note(task.request.id, "linked")
    until(task.request.id)


def store_state_of_another_id(task):
    task.update_state("job", "SUCCESS", 7)
    return stored_state("job")


ACTIONS = {
    "update_state": store_state_of_another_id,
    "succeed": lambda task: "done",
    "fail": lambda task: raise_(ValueError(task.request.id)),
    "retry": lambda task: "done" if task.request.retries else task.retry(countdown=0.5),
    "fail at length": lambda task: raise_(ValueError("x " * 600_000)),
    "ignore": lambda task: raise_(Ignore()),
    "reject": lambda task: raise_(Reject("no", requeue=False)),
    "unserializable": lambda task: object(),
    "describe": describe_process,
    "wait": wait_then_clean_up,
    "gil": lambda task: hold_gil(task.request.id),
    "cycle": link_argument_to_itself,
    "clean up slowly": clean_up_slowly,
    "catch soft": catch(SoftTimeLimitExceeded),
    "catch all": catch(BaseException),
    "segfault": lambda task: os.kill(os.getpid(), signal.SIGSEGV),
    "crash once": crash_once,
    "exit 0 in C": lambda task: ctypes.CDLL(None).exit(0),
    "sys.exit": lambda task: sys.exit(3),
}


def act(task, action, *args, **kwargs):
    note("pids", [task.request.id, os.getpid()])
    note(task.request.id, "started")
    if gate := kwargs.get("after"):
        until(gate)
    return ACTIONS[action](task)


late = app.task(name="late", bind=True)(act)
early = app.task(name="early", bind=True, acks_late=False)(act)
observing = app.task(name="observing", bind=True, base=Observing)(act)


@app.task(name="errback")
def errback(request, error, traceback):
    observe(request.id, "errback")


@app.task(name="select")
def select(number):
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("SELECT %s::int, pg_backend_pid(), pg_sleep(0.005)", [number])
        answer, session, _ = cursor.fetchone()
    connection.close()
    return [answer, session, os.getpid()]
