"""A worker stops cleanly whatever a signal interrupts, such as the holder of a lock that the shutdown needs."""

import json
import os
import signal
from contextlib import closing

import pytest

import celeriac
from applications.crash_shop import CrashShop, broker_url
from servers.redis_server import running_redis
from support.waiting import eventually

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


def make_shop(project, broker, executor, table, tasks, grace="1s"):
    plan = PLAN.replace("[celeriac]", f'[celeriac]\nbroker = "{broker}"')
    plan = plan if executor == "solo" else plan.replace("concurrency = 1", "concurrency = 2")
    return project(plan=f'{plan}executor = "{executor}"\ngrace = "{grace}"\n{table}\n', tasks=tasks)


#: At a random line of the main thread's work on a stream of tasks, Redis stalls and the signals arrive.
INTERRUPTS = """
import os, random, signal, sys, threading, time
from pathlib import Path
from celery import shared_task, signals

@shared_task(name="sleeps", ignore_result=True)
def sleeps(number, seconds):
    with open("started", "a") as file:
        print(number, file=file)
    time.sleep(seconds)

@signals.worker_ready.connect
def interrupt(**_):
    lines_left = random.Random({seed}).randrange(1, 4000)

    def on_line(frame, *_):
        nonlocal lines_left
        lines_left -= 1
        if lines_left == 0:
            sys.settrace(None)
            print("interrupted at", frame.f_code.co_filename, frame.f_lineno, file=sys.__stderr__)
            os.kill({redis_pid}, signal.SIGSTOP)
            threading.Timer(2.5, os.kill, ({redis_pid}, signal.SIGCONT)).start()
            for name in "{signals}".split():
                signal.raise_signal(getattr(signal, name))
        return on_line

    sys.settrace(lambda *_: on_line if Path("started").exists() else None)
"""
SEQUENCES = ("SIGTERM", "SIGQUIT", "SIGTERM SIGQUIT", "SIGINT SIGINT")
SHORT_TASKS = 60


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads", "asyncio"])
@pytest.mark.parametrize("seed", range(8))
def test_signal_at_a_random_line_while_the_broker_stalls(project, tmp_path, executor, seed):
    with running_redis(tmp_path) as redis:
        tasks = INTERRUPTS.format(seed=seed, redis_pid=redis.pid, signals=SEQUENCES[seed % len(SEQUENCES)])
        shop = make_shop(project, redis.url, executor, "[records]", tasks)
        with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
            app.send_task("sleeps", ("long", 600))
            for number in range(SHORT_TASKS):
                app.send_task("sleeps", (number, 0.01))
        worker = shop.start_celeriac("worker", "web")
        try:
            code = worker.wait(within=90)
        finally:
            os.kill(redis.pid, signal.SIGCONT)
        assert "interrupted at" in worker.log
        assert (code, "Timeout (" in worker.log) == (int(seed % 4 == 3), False), worker.log
        finished = set((shop.folder / "started").read_text().split()) - {"long"}
        # A short task may have been interrupted too, and then returns to the queue.
        assert waiting_count(shop) - (1 + SHORT_TASKS - len(finished)) in (0, 1), worker.log


def waiting_count(shop):
    """Return the number of tasks that are ready, of which none may still be held."""
    queues = json.loads(shop.celeriac("status", "--json").stdout)["queues"]
    (queue,) = (queue for queue in queues if queue["name"] == "default")
    assert not queue["unacked"]
    return queue["ready"]


WAITS = """
import signal, time
from pathlib import Path
from celery import shared_task, signals

@signals.worker_shutting_down.connect
def note(**_):
    Path("announced").touch()

@shared_task(name="waits")
def waits():
    Path("running").touch()
    while not Path("announced").exists():
        time.sleep(0.05)
    return "finished"

def hang():
    Path("running").touch()
    while True:
        try:
            time.sleep(600)
        except BaseException:
            pass

shared_task(name="hangs_late")(hang)
shared_task(name="hangs_early", acks_late=False)(hang)
"""


def quit_during(shop, task):
    """Start a worker, and send it SIGQUIT while it runs a task. Return the worker and the task's id."""
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready.")
    with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
        task_id = app.send_task(task).id
    eventually((shop.folder / "running").exists, within=90)
    worker.signal(signal.SIGQUIT)
    return worker, task_id


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads", "asyncio", "gevent", "solo"])
def test_cold_shutdown_ends_as_soon_as_the_tasks_have_finished(project, tmp_path, executor):
    with running_redis(tmp_path) as redis:
        shop = make_shop(project, redis.url, executor, "", WAITS, grace="1h")
        worker, task_id = quit_during(shop, "waits")
        assert worker.wait(within=90) == 0
        with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
            assert app.AsyncResult(task_id).result == "finished", worker.log
        assert waiting_count(shop) == 0
    assert "Traceback" not in worker.log


OUTLASTS_THE_TIMEOUT = """
import os, signal, time
import celeriac
from celeriac.executors import stopping

stopping.KILL_AFTER_S = stopping.EXIT_AFTER_S = 0.0
app = celeriac.create_app()

@app.task(name="outlasts")
def outlasts():
    os.kill(os.getpid(), signal.SIGQUIT)
    time.sleep(1)
    return "finished"
"""


@pytest.mark.full
@pytest.mark.parametrize("executor", ["threads", "solo"])
def test_celerys_own_command_lets_a_thread_finish_during_a_cold_shutdown(project, executor):
    shop = make_shop(project, "sqlite:///broker.db", executor, "", "", grace="1ms")
    shop.write("proj.py", OUTLASTS_THE_TIMEOUT)
    with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
        result = app.send_task("outlasts")
        worker = shop.start_celery("-A", "proj", "worker", "-P", executor)
        assert worker.wait(within=90) == 0, worker.log
        assert result.result == "finished", worker.log
    assert waiting_count(shop) == 0


@pytest.mark.full(except_for=["early-threads"])
@pytest.mark.parametrize(
    "executor", ["processes", "prefork", "threads", "asyncio", "gevent", "eventlet", "solo"]
)
@pytest.mark.parametrize("ack", ["late", "early"])
def test_task_that_does_not_stop_is_killed_but_not_lost(project, tmp_path, executor, ack):
    with running_redis(tmp_path) as redis:
        shop = make_shop(project, redis.url, executor, "", WAITS)
        worker, task_id = quit_during(shop, f"hangs_{ack}")
        assert worker.wait(within=90) == 0, worker.log
        assert waiting_count(shop) == (ack == "late"), worker.log
        assert (task_id in shop.celeriac("dead", "list", "--json").stdout) == (ack == "early"), worker.log


@pytest.mark.full
@pytest.mark.parametrize("waiting", [pytest.param(0, id="quiet"), pytest.param(3, id="full")])
@pytest.mark.parametrize("executor", ["gevent", "eventlet"])
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres", "rabbitmq"])
def test_green_worker_interrupts_its_tasks_while_its_loop_waits(project, request, broker, executor, waiting):
    """The loop waits for a message if the queue is quiet, and for a slot if the pool is full."""
    pool = f'executor = "{executor}"\ngrace = "1ms"\nprefetch = 4'
    shop = CrashShop(project, broker_url(broker, request), 2, pool)
    for number in range(2 + waiting):
        shop.send("work", str(number), gate="open")
    worker = shop.start_worker()
    eventually(lambda: len(shop.count("started")) == 2, within=120)
    started = shop.count("started")
    worker.signal(signal.SIGTERM)
    assert worker.wait(within=90) == 0, worker.log
    assert shop.count("left") == shop.count("started") == started, worker.log
    assert "Traceback" not in worker.log
    assert eventually(lambda: waiting_count(shop.project)) == 2 + waiting


#: Sends SIGTERM from a callback of the event loop that never returns.
BLOCKS_THE_EVENT_LOOP = """
import signal, threading
from celery import signals
from celeriac.executors import stopping

stopping.EXIT_AFTER_S = 1.0

def block_forever():
    signal.raise_signal(signal.SIGTERM)
    threading.Event().wait()

@signals.worker_ready.connect
def block_soon(sender, **_):
    sender.call_soon(block_forever)
"""


@pytest.mark.full
def test_worker_exits_at_its_deadline_whatever_its_main_thread_waits_for(project):
    shop = make_shop(project, "sqlite:///broker.db", "processes", "", BLOCKS_THE_EVENT_LOOP)
    worker = shop.start_celeriac("worker", "web")
    assert worker.wait(within=90) == 1
    assert "in block_forever" in worker.log
