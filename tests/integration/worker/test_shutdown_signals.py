"""A worker stops even if a signal arrives while its main thread holds a lock that the shutdown needs."""

import pytest

from servers.redis_server import running_redis

PLAN = """
[celeriac]
imports = ["shop_tasks"]

[queues.default]

[pools.web]
queues = ["default"]
concurrency = 1
"""

#: Delivers SIGTERM while the main thread holds the lock that the handler of an earlier SIGTERM would hold.
TASKS = """
import signal
from celery import signals

@signals.worker_ready.connect
def interrupt(**_):
    with signals.worker_shutting_down.lock:
        signal.raise_signal(signal.SIGTERM)
"""


def test_second_sigterm_does_not_deadlock_the_shutdown(project):
    worker = project(plan=PLAN, tasks=TASKS).start_celeriac("worker", "web")
    assert worker.wait(within=90) == 0, worker.log
    assert "Warm shutdown" in worker.log


#: Calls the handler of SIGQUIT, as Python would, in a function of the event loop that is holding the loop's lock.
#: Cancelling the running task sends an event, which needs that lock.
QUITS_INSIDE_EVENT_LOOP = """
import signal, sys, time
from pathlib import Path
from celery import shared_task, signals
from celery.worker import state

@shared_task(name="sleeps")
def sleeps():
    Path("started").touch()
    time.sleep(600)

@signals.worker_ready.connect
def interrupt(sender, **_):
    hub = sender.hub

    def quit_while_locked(frame, event, _):
        if hub._ready_lock.locked() and state.active_requests and Path("started").exists():
            sys.settrace(None)
            signal.getsignal(signal.SIGQUIT)(signal.SIGQUIT, frame)
        return quit_while_locked

    hub.call_repeatedly(0.05, hub.call_soon, lambda: None)
    sys.settrace(lambda frame, *_: quit_while_locked if frame.f_code.co_name == "{function}" else None)
    sleeps.delay()
"""


@pytest.mark.parametrize("function", ["_pop_ready", "call_soon"], ids=["between-callbacks", "in-a-callback"])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_sigquit_inside_the_event_loop_does_not_deadlock(project, tmp_path, executor, function):
    with running_redis(tmp_path) as redis:
        plan = PLAN.replace("[celeriac]", f'[celeriac]\nbroker = "{redis.url}"')
        plan += f'executor = "{executor}"\ngrace = "1s"\n[celery]\nworker_send_task_events = true\n'
        shop = project(plan=plan, tasks=QUITS_INSIDE_EVENT_LOOP.format(function=function))
        worker = shop.start_celeriac("worker", "web")
        worker.wait(within=90)
    assert "Cold shutdown" in worker.log
