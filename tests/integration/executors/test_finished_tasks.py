"""What counts as a task's run: its time limits end with its function, and a crash belongs to the claimed message."""

from __future__ import annotations

import signal
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest

import celeriac
from servers.project import Project
from servers.redis_server import running_redis
from servers.waiting import eventually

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
"""
TASKS = """
import ctypes, os, signal, time
from pathlib import Path
from celery import Task, shared_task, signals
from kombu.utils.json import register_type
from celeriac.backends.buffer import BUFFER
from celeriac.deadletters.publisher import LetterPublisher
from celeriac.flow.permits.leases import HeldPermitLeases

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

@signals.worker_process_init.connect
def slow_down_the_stores(**_):
    def refuse(publisher, message, **options):
        if message.headers["task"] == "fails":
            raise OSError("refused")
        return publish(publisher, message, **options)

    def acquire_slowly(*args):
        time.sleep(3)
        return acquire(*args)

    publish, LetterPublisher.publish_dead_letter = LetterPublisher.publish_dead_letter, refuse
    acquire, HeldPermitLeases.acquire = HeldPermitLeases.acquire, acquire_slowly
"""
only_processes = pytest.mark.parametrize("shop", ["processes"], indirect=True)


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


def outcome(result):
    value = result.get(timeout=90, propagate=False)
    return type(value).__name__ if isinstance(value, Exception) else value


@pytest.mark.full(except_for=["False-processes"])
@pytest.mark.parametrize("shop", ["processes", "prefork"], indirect=True)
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
