"""A worker stops cleanly whatever a signal interrupts, such as the holder of a lock that the shutdown needs."""

import json
import os
import signal
from contextlib import closing

import pytest

import celeriac
from servers.redis_server import running_redis
from servers.waiting import eventually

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


SLEEPS = """
import signal, sys, time, traceback
from pathlib import Path
from celery import shared_task, signals
from celery.worker import state

@shared_task(name="sleeps")
def sleeps(seconds):
    time.sleep(seconds)

def is_running():
    return sum(bool(request.time_start) for request in state.active_requests) == 2

@signals.worker_ready.connect
def send_task(sender, **_):
    sender.hub.call_repeatedly(0.05, sender.hub.call_soon, lambda: is_running() and Path("running").touch())
    sleeps.delay({seconds})
    sleeps.delay({seconds})
"""

#: Calls the signals' handlers as Python would, at the first line of a function at which a condition holds.
INTERRUPTS = """
from celeriac.history import task_events

task_events.GATHER_S = 0  # Send each event immediately, as during a warm shutdown.

@signals.worker_ready.connect
def interrupt(sender, **_):
    def on_line(frame, *_):
        callers = [caller.f_code.co_name for caller, _ in traceback.walk_stack(frame)]
        if {condition}:
            sys.settrace(None)
            Path("interrupted").touch()
            for number in [getattr(signal, name) for name in "{signals}".split()]:
                signal.getsignal(number)(number, frame)
        return on_line

    sys.settrace(lambda frame, *_: on_line if frame.f_code.co_name == "{function}" else None)
"""
HOLDS_LOOP_LOCK = "is_running() and sender.hub._ready_lock.locked()"
RECORDS, EVENTS = "[records]", "[celery]\nworker_send_task_events = true"
#: The plan's last table, a signal that comes first, and the signals, function and condition of the interruption.
INTERRUPTIONS = {
    "between-callbacks": (EVENTS, None, "SIGQUIT", "_pop_ready", HOLDS_LOOP_LOCK),
    "in-a-callback": (EVENTS, None, "SIGQUIT", "call_soon", HOLDS_LOOP_LOCK),
    "second-ctrl-c": (EVENTS, None, "SIGINT SIGINT", "_pop_ready", HOLDS_LOOP_LOCK),
    "event-of-warm-shutdown": (RECORDS, signal.SIGTERM, "SIGQUIT", "publish", "'report_draining' in callers"),
    "event-of-cold-shutdown": (RECORDS, signal.SIGQUIT, "SIGQUIT", "publish", "'cancel' in callers"),
    "waking-the-watchdog": (
        "",
        signal.SIGTERM,
        "SIGQUIT",
        "notify_all",
        "'_wait_for_any_slot_exit' in callers",
    ),
}


def start_worker(project, broker, executor, table, tasks, grace="1s"):
    plan = PLAN.replace("[celeriac]", f'[celeriac]\nbroker = "{broker}"')
    plan = plan if executor == "solo" else plan.replace("concurrency = 1", "concurrency = 2")
    shop = project(plan=f'{plan}executor = "{executor}"\ngrace = "{grace}"\n{table}\n', tasks=tasks)
    return shop, shop.start_celeriac("worker", "web")


@pytest.mark.parametrize(
    ("executor", "interruption"),
    [
        *(("processes", name) for name in INTERRUPTIONS),
        *(pytest.param("prefork", name, marks=pytest.mark.full) for name in list(INTERRUPTIONS)[:-1]),
    ],
)
def test_cold_shutdown_waits_for_a_lock_that_it_needs(project, tmp_path, executor, interruption):
    table, first_signal, signals, function, condition = INTERRUPTIONS[interruption]
    tasks = SLEEPS.format(seconds=600) + INTERRUPTS.format(
        signals=signals, function=function, condition=condition
    )
    # After SIGTERM, only the interruption may start the cold shutdown.
    grace = "1h" if first_signal == signal.SIGTERM else "1s"
    with running_redis(tmp_path) as redis:
        shop, worker = start_worker(project, redis.url, executor, table, tasks, grace)
        if first_signal:
            eventually((shop.folder / "running").exists)
            worker.signal(first_signal)
        worker.wait(within=90)
    assert (shop.folder / "interrupted").exists(), worker.log


#: Another thread may write some of the acknowledgements.
KEEPS_SENDING = """
@signals.worker_ready.connect
def keep_sending(sender, **_):
    sender.hub.call_repeatedly(0.2, sleeps.delay, 0)
"""


def test_cold_shutdown_of_solo_waits_for_a_write_to_rabbitmq(project, rabbitmq_server):
    condition = "state.all_total_count[0] and sender.connection.connection.transport._write_lock.locked()"
    interrupts = INTERRUPTS.format(signals="SIGQUIT", function="write", condition=condition)
    tasks = SLEEPS.format(seconds=0) + interrupts + KEEPS_SENDING
    shop, worker = start_worker(project, rabbitmq_server.new_vhost(), "solo", "", tasks)
    worker.wait(within=90)
    assert (shop.folder / "interrupted").exists(), worker.log


#: Freezes Redis as a heartbeat is sent, and lets it continue only after the signal has been deferred for too long.
QUITS_DURING_FROZEN_HEARTBEAT = """
import os, threading
from celery.events.dispatcher import EventDispatcher
from celeriac.executors import cold_shutdown

def publish(self, event, *args, publish=EventDispatcher._publish, **options):
    if "worker-heartbeat" in str(event) and is_running() and not Path("interrupted").exists():
        Path("interrupted").touch()
        os.kill({redis_pid}, signal.SIGSTOP)
        cold_shutdown.send_sigquit_after(0)
        threading.Timer(cold_shutdown._MAX_DELAY_S + 2, os.kill, ({redis_pid}, signal.SIGCONT)).start()
    return publish(self, event, *args, **options)

EventDispatcher._publish = publish
"""


def test_cold_shutdown_waits_for_an_event_that_a_frozen_broker_delays(project, tmp_path):
    with running_redis(tmp_path) as redis:
        tasks = SLEEPS.format(seconds=600) + QUITS_DURING_FROZEN_HEARTBEAT.format(redis_pid=redis.pid)
        try:
            shop, worker = start_worker(project, redis.url, "processes", RECORDS, tasks)
            worker.wait(within=90)
        finally:
            os.kill(redis.pid, signal.SIGCONT)
    assert (shop.folder / "interrupted").exists(), worker.log


WAITS_FOR_COLD_SHUTDOWN = """
import time
from pathlib import Path
from celery import shared_task
from celery.worker.request import Request

def cancel(*args, cancel=Request.cancel, **options):
    Path("cancelled").touch()
    cancel(*args, **options)

Request.cancel = cancel

@shared_task(name="waits")
def waits():
    Path("running").touch()
    while not Path("cancelled").exists():
        time.sleep(0.05)
    return "finished"
"""


@pytest.mark.parametrize("executor", ["solo", "threads"])
def test_task_that_cannot_be_interrupted_finishes_during_a_cold_shutdown(project, tmp_path, executor):
    with running_redis(tmp_path) as redis:
        shop, worker = start_worker(project, redis.url, executor, "", WAITS_FOR_COLD_SHUTDOWN)
        with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
            result = app.send_task("waits")
            eventually((shop.folder / "running").exists)
            worker.signal(signal.SIGQUIT)
            worker.wait(within=90)
            assert (result.state, result.result) == ("SUCCESS", "finished"), worker.log
        queues = json.loads(shop.celeriac("status", "--json").stdout)["queues"]
    assert not any(queue["ready"] or queue["unacked"] for queue in queues)
    assert "Traceback" not in worker.log


#: Sends SIGQUIT from inside a heartbeat that never returns.
QUITS_DURING_ENDLESS_HEARTBEAT = """
from celery.events.dispatcher import EventDispatcher
from celeriac.executors import cold_shutdown

def publish(self, event, *args, publish=EventDispatcher._publish, **options):
    if "worker-heartbeat" in str(event) and is_running() and state.should_terminate is None:
        cold_shutdown.send_sigquit_after(0)
        while state.should_terminate is None:
            time.sleep(0.05)
    return publish(self, event, *args, **options)

EventDispatcher._publish = publish
cold_shutdown._MAX_LOCKED_DELAY_S = 0.5
"""


def test_cold_shutdown_does_not_wait_for_a_lock_forever(project, tmp_path):
    with running_redis(tmp_path) as redis:
        tasks = SLEEPS.format(seconds=600) + QUITS_DURING_ENDLESS_HEARTBEAT
        _, worker = start_worker(project, redis.url, "prefork", EVENTS, tasks)
        worker.wait(within=90)
    assert "Cold shutdown" in worker.log


def test_cold_shutdown_of_solo_keeps_an_acknowledged_task_as_a_dead_letter(project, tmp_path):
    """The broker no longer has the task, so killing the worker would lose it."""
    tasks = WAITS_FOR_COLD_SHUTDOWN.replace('name="waits"', 'name="waits", acks_late=False')
    tasks = tasks.replace('not Path("cancelled").exists()', "True")
    with running_redis(tmp_path) as redis:
        shop, worker = start_worker(project, redis.url, "solo", "", tasks)
        with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
            task_id = app.send_task("waits").id
        eventually((shop.folder / "running").exists)
        worker.signal(signal.SIGQUIT)
        eventually(lambda: task_id in shop.celeriac("dead", "list", "--json").stdout)
