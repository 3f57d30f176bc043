"""What counts as a task's run: its time limits end with its function, and a crash belongs to the claimed message."""

import os
import signal
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest

import celeriac
from celeriac.flow import flow_of
from servers.redis_server import running_redis
from support.project import Project
from support.waiting import eventually

PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 1

[tasks.limited]
concurrency = 1

[tasks."ordered*"]
concurrency = 1
"""
TASKS = """
import ctypes, os, signal, time
from pathlib import Path
from celery import Task, shared_task, signals
from celery.exceptions import Ignore
from kombu.utils.json import register_type
from celeriac.backends.buffer import BUFFER
from celeriac.deadletters.publisher import LetterPublisher
from celeriac.errors import ResultsUnavailable
from celeriac.flow.permits.leases import HeldPermitLeases
from celeriac.worker.run_log import RunLog

def note(name):
    with open("runs", "a") as runs:
        print(name, file=runs)

def crash(name):
    note(name)
    os.kill(os.getpid(), signal.SIGKILL)

register_type(type("Bomb", (), {}), "bomb", str, crash)

@shared_task(name="echo")
def echo(value=None):
    return value

@shared_task(name="batched")
def batched(name, size):
    if BUFFER._buffered and not Path(name).exists():
        Path(name).touch()
        ctypes.PyDLL(None).kill(os.getpid(), signal.SIGKILL)
    note(name)
    return "x" * size

class SlowHooks(Task):
    def after_return(self, status, *_):
        time.sleep(3)
        note(status)

@shared_task(name="hooked", base=SlowHooks, soft_time_limit=1, time_limit=2)
def hooked(fails):
    return 1 / (not fails)

@shared_task(name="sleeps", time_limit=0.5)
def sleeps():
    time.sleep(600)

@shared_task(name="limited", time_limit=2)
def limited():
    return "ran"

@shared_task(name="fails")
def fails(name):
    note(name)
    raise ValueError("no")

def is_first(name):
    return not Path(name).exists() and not Path(name).touch()

class LingersAfterEnding(Task):
    def __call__(self, name, *args):
        try:
            self.run(name, *args)
        finally:
            if name == "first" and is_first("ended"):
                self.delay("second")
                Path("lingering").write_text(str(os.getpid()))
                time.sleep(600)

@shared_task(name="ordered", base=LingersAfterEnding)
def ordered(name, end="returns"):
    note(name)
    if end != "returns":
        raise Ignore() if end == "is ignored" else ValueError("no")

def linger():
    Path("lingering").touch()
    for _ in range(6000):
        time.sleep(0.1)

shared_task(name="ordered_late")(linger)
shared_task(name="ordered_early", acks_late=False)(linger)

class NotesFailure(Task):
    def on_failure(self, error, task_id, args, *_):
        note(f"{args[0]}-hook")

@shared_task(name="unstored", base=NotesFailure, bind=True)
def unstored(self, name):
    # A write that gives up just before its server returns.
    def give_up(*_):
        del self.backend.mark_as_done
        raise ResultsUnavailable("RESULT-020", "the result backend is unavailable")

    note(name)
    if is_first(name):
        self.backend.mark_as_done = give_up
        if name == "raises":
            give_up()
    return name

@shared_task(name="errback")
def errback(request, *_):
    note(f"{request.args[0]}-errback")

@shared_task(name="doomed")
def doomed():
    crash("doomed")

@signals.worker_process_init.connect
def crash_after_recording_a_start(**_):
    def record_and_crash(log, message):
        record(log, message)
        if message.headers["task"] == "doomed":
            crash("doomed")

    record, RunLog.record_start = RunLog.record_start, record_and_crash

@signals.worker_process_init.connect
def slow_down_the_stores(**_):
    def refuse(publisher, message, **options):
        if message.headers["task"] == "fails":
            raise OSError("refused")
        return publish(publisher, message, **options)

    def acquire_slowly(leases, applicant, *args):
        time.sleep(3 if "limited" in applicant.limit else 0)
        return acquire(leases, applicant, *args)

    publish, LetterPublisher.publish_dead_letter = LetterPublisher.publish_dead_letter, refuse
    acquire, HeldPermitLeases.acquire = HeldPermitLeases.acquire, acquire_slowly
"""
only_processes = pytest.mark.parametrize("shop", ["processes"], indirect=True)
both_executors = pytest.mark.parametrize("shop", ["processes", "prefork"], indirect=True)


@pytest.fixture(scope="module")
def shop(request, tmp_path_factory):
    with running_redis(tmp_path_factory.mktemp("redis")) as redis:
        plan = PLAN.format(broker=redis.url, executor=request.param)
        with (
            closing(Project(tmp_path_factory.mktemp("shop"), plan=plan, tasks=TASKS, environ={})) as project,
            closing(celeriac.create_app(project.folder / "celeriac.toml")) as app,
        ):
            runs = project.write("runs", "")
            worker = project.start_celeriac("worker", "web")
            worker.wait_for_log(" ready")
            yield SimpleNamespace(
                folder=project.folder, app=app, worker=worker, runs=lambda: Counter(runs.read_text().split())
            )


def usage_of(app, task):
    return flow_of(app).context.permits.read_limit_usage([f"shop/task/{task}"])[0]


def outcome(result):
    value = result.get(timeout=90, propagate=False)
    return type(value).__name__ if isinstance(value, Exception) else value


@pytest.mark.full(except_for=["False-processes"])
@both_executors
@pytest.mark.parametrize("fails", [False, True])
def test_time_limits_end_with_the_function_and_apply_to_the_next_task(shop, fails):
    assert outcome(shop.app.send_task("hooked", [fails])) == ("ZeroDivisionError" if fails else 1)
    assert outcome(shop.app.send_task("sleeps")) == "TimeLimitExceeded"
    assert shop.runs()["FAILURE" if fails else "SUCCESS"] == 1


@only_processes
def test_time_limits_start_after_the_wait_for_a_permit(shop):
    assert outcome(shop.app.send_task("limited")) == "ran"


@only_processes
def test_message_that_crashes_its_decoder_is_poison_and_fails_its_chain(shop):
    first = shop.app.signature("echo", [{"__type__": "bomb", "__value__": "decoder"}])
    last = (first | shop.app.signature("echo")).delay()
    assert (outcome(last.parent), outcome(last)) == ("WorkerLostError", "WorkerLostError")
    shop.worker.wait_for_log(f"{last.parent.id}] is now dead letter")
    assert shop.runs()["decoder"] == 3


@only_processes
def test_crash_just_before_a_redelivered_task_starts_counts_once(shop):
    doomed = shop.app.send_task("doomed")
    shop.worker.wait_for_log(f"{doomed.id}] is now dead letter")
    assert shop.runs()["doomed"] == 3


@both_executors
@pytest.mark.parametrize("name", ["returns", "raises"])
def test_error_of_the_result_backend_does_not_fail_a_task_that_runs_again(shop, name):
    first = shop.app.signature("unstored", [name]).on_error(shop.app.signature("errback"))
    last = (first | shop.app.signature("echo")).delay()
    eventually(lambda: shop.runs()[name] == 2, within=90)
    assert (shop.runs()[f"{name}-errback"], shop.runs()[f"{name}-hook"]) == (0, name == "raises")
    assert (outcome(last.parent), outcome(last)) == (name, name)


@only_processes
@pytest.mark.parametrize("size", [1, 100_000], ids=["small", "beyond the journal"])
def test_crash_repeats_no_task_that_the_slot_had_finished(shop, size):
    name, results = f"batched-{size}", []

    def send_until_crash():
        results.extend(celeriac.send_many([shop.app.signature("batched", [name, size])] * 50))
        assert {len(outcome(result)) for result in results[-50:]} == {size}
        return (shop.folder / name).exists()

    eventually(send_until_crash, within=120)
    outcome(shop.app.send_task("echo"))
    assert shop.runs()[name] == len(results)


@only_processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_main_process_publishes_the_dead_letter_that_a_slot_was_holding(shop, number):
    failed = shop.app.send_task("fails", [number.name])
    assert outcome(failed) == "ValueError"
    eventually(lambda: any(failed.id in line and "refused" in line for line in shop.worker.log.splitlines()))
    shop.worker.family()[-1].send_signal(number)
    shop.worker.wait_for_log(f"{failed.id}] is now dead letter")
    assert shop.runs()[number.name] == 1


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork"])
@pytest.mark.parametrize("ending", ["crash", "cold shutdown"])
@pytest.mark.parametrize("end", ["returns", "raises", "is ignored"])
def test_task_that_has_ended_keeps_its_turn_until_its_result_is_stored(project, executor, ending, end):
    plan = PLAN.format(broker="sqlite:///broker.db", executor=executor)
    shop = project(plan=plan.replace("concurrency = 1", 'concurrency = 2\ngrace = "1s"', 1), tasks=TASKS)
    runs, lingering = shop.write("runs", ""), shop.write("lingering", "")
    worker = shop.start_celeriac("worker", "web")
    with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
        app.send_task("ordered", ["first", end])
        pid = int(eventually(lingering.read_text, within=90))
        # The free slot would have taken the second call before this one.
        outcome(app.send_task("echo"))
        if ending == "crash":
            os.kill(pid, signal.SIGKILL)
        else:
            worker.signal(signal.SIGQUIT)
            worker.wait(within=90)
            assert usage_of(app, "ordered").parked == 1
            shop.start_celeriac("worker", "web")
    eventually(lambda: len(runs.read_text().split()) == 3, within=90)
    assert runs.read_text().split() == ["first", "first", "second"]


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "gevent"])
@pytest.mark.parametrize("ack", ["late", "early"])
def test_task_that_a_cold_shutdown_stops_keeps_its_turn_only_if_it_comes_back(project, executor, ack):
    plan = PLAN.format(broker="sqlite:///broker.db", executor=executor)
    shop = project(plan=plan.replace("concurrency = 1", 'concurrency = 1\ngrace = "1s"', 1), tasks=TASKS)
    worker, task = shop.start_celeriac("worker", "web"), f"ordered_{ack}"
    with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
        app.send_task(task)
        eventually((shop.folder / "lingering").exists, within=90)
        worker.signal(signal.SIGQUIT)
        worker.wait(within=90)
        usage = usage_of(app, task)
    assert usage.running + usage.reserved == (ack == "late")


QUITS_DURING_DELIVERY = """
import os, signal, time
from pathlib import Path
from celery import signals
from celery.worker import state

@signals.task_received.connect
def quit_during_delivery(**_):
    os.kill(os.getpid(), signal.SIGQUIT)
    time.sleep(0.05)
    Path("interrupted" if state.should_terminate is not None else "uninterrupted").touch()
"""


@pytest.mark.full
@pytest.mark.parametrize("executor", ["prefork", "threads", "asyncio"])
def test_cold_shutdown_waits_until_the_transport_has_delivered_a_message(project, tmp_path, executor):
    """A shutdown inside the transport's code could wait forever for a lock that its own thread holds."""
    with running_redis(tmp_path) as redis:
        plan = PLAN.format(broker=redis.url, executor=executor)
        plan = plan.replace("concurrency = 1", 'concurrency = 1\ngrace = "1s"', 1)
        shop = project(plan=plan, tasks=TASKS + QUITS_DURING_DELIVERY)
        worker = shop.start_celeriac("worker", "web")
        with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
            app.send_task("echo")
        worker.wait(within=90)
    assert [path.name for path in shop.folder.glob("*interrupted")] == ["uninterrupted"], worker.log


QUITS_WHILE_SENDING_TO_CHILD = """
import os, signal, time
from billiard.connection import Connection

send = Connection.send_offset

def send_and_quit(self, data, offset):
    Connection.parts += 1
    sent = send(self, data, offset)
    if Connection.parts == {parts}:
        os.kill(os.getpid(), signal.SIGQUIT)
        time.sleep(0.05)
    return sent

Connection.parts, Connection.send_offset = 0, send_and_quit
"""


@pytest.mark.full
@pytest.mark.parametrize(("size", "parts"), [(1, 1), (5_000_000, 2)], ids=["header", "full-pipe"])
def test_cold_shutdown_ends_although_a_prefork_child_has_half_a_task(project, tmp_path, size, parts):
    with running_redis(tmp_path) as redis:
        plan = PLAN.format(broker=redis.url, executor="prefork")
        plan = plan.replace("concurrency = 1", 'concurrency = 1\ngrace = "1s"', 1)
        shop = project(plan=plan, tasks=TASKS + QUITS_WHILE_SENDING_TO_CHILD.format(parts=parts))
        worker = shop.start_celeriac("worker", "web")
        with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
            result = app.send_task("echo", ["x" * size])
            worker.wait(within=60)
            (shop.folder / "shop_tasks.py").write_text(TASKS)
            shop.start_celeriac("worker", "web")
            assert len(outcome(result)) == size
