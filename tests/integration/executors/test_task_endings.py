"""`raise_if_cancelled` stops a task on every executor, and `on_failure` runs once however a task fails."""

import json
from contextlib import contextmanager

import pytest

import celeriac
from support.waiting import eventually

PLAN = """
[celeriac]
imports = ["shop_tasks"]

[queues.default]

[pools.web]
queues = ["default"]
concurrency = 1
grace = "1s"
executor = "{executor}"
"""
TASKS = """
import asyncio, os, signal, time
import celeriac
from celery import Task, shared_task
from celery.exceptions import Reject, SoftTimeLimitExceeded

def note(key, text):
    with open(key, "a") as file:
        print(text, file=file)

class Job(Task):
    def on_failure(self, exc, task_id, args, kwargs, einfo):
        assert self.request.id == task_id
        note(args[0], f"failed:{type(exc).__name__}")
        if args[0].endswith(("raises", "exits")):
            raise KeyError("broken") if args[0].endswith("raises") else SystemExit(3)

def work(key):
    note(key, "began")
    while True:
        try:
            celeriac.raise_if_cancelled()
            time.sleep(0.02)
        except SoftTimeLimitExceeded:
            note(key, "soft")
        except Exception:
            note(key, "swallowed")

@shared_task(name="loops", base=Job, autoretry_for=(Exception,))
def loops(key):
    try:
        work(key)
    finally:
        note(key, "clean")

@shared_task(name="applies")
def applies(key):
    loops.apply((key,))

@shared_task(name="catches", base=Job)
def catches(key):
    try:
        note(key, "began")
        time.sleep(600)
    except BaseException:
        return "incomplete"

@shared_task(name="compensates")
def compensates(key):
    with celeriac.on_cancel("undo", note, key, "undone"):
        celeriac.step("work", work, key)

@shared_task(name="awaits")
async def awaits(key):
    note(key, "began")
    try:
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(1.1)
        note(key, "clean")

@shared_task(name="repeats", base=Job, acks_on_timeout=False, acks_on_failure_or_timeout=False)
def repeats(key):
    time.sleep(600)

@shared_task(name="fails", base=Job)
def fails(key):
    if key.startswith("killed"):
        os.kill(os.getpid(), signal.SIGKILL)
    if key.startswith("slow"):
        time.sleep(600)
    raise Reject(requeue=False) if key == "rejected" else ValueError(key)
"""


@contextmanager
def running_shop(project, executor):
    shop = project(plan=PLAN.format(executor=executor), tasks=TASKS)
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready.")
    with celeriac.create_app(shop.folder / "celeriac.toml") as app:
        yield shop, worker, app


def notes(shop, key):
    path = shop.folder / key
    return path.read_text().split() if path.exists() else []


def dead_letters(shop):
    letters = json.loads(shop.celeriac("dead", "list", "--json").stdout)
    return {letter["task_id"]: letter["reason"] for letter in letters}


@pytest.mark.full
@pytest.mark.parametrize("executor", ["threads", "solo", "asyncio"])
def test_task_stops_itself_where_its_executor_cannot_stop_it(project, executor):
    with running_shop(project, executor) as (shop, worker, app):
        for key, last in (("loops", "clean"), ("applies", "clean"), ("compensates", "undone")):
            result = app.send_task(key, (key,))
            eventually(lambda key=key: notes(shop, key))
            celeriac.Operator(app).cancel(result.id)
            eventually(lambda key=key, last=last: notes(shop, key) == ["began", last])
            eventually(lambda result=result: result.state == "REVOKED")

        limited = app.send_task("loops", ("limited",), soft_time_limit=0.1, time_limit=2)
        assert eventually(lambda: dead_letters(shop)) == {limited.id: "timeout"}
        assert notes(shop, "limited") == ["began", "soft", "clean", "failed:TimeLimitExceeded"]

        interrupted = app.send_task("loops", ("interrupted",))
        eventually(lambda: notes(shop, "interrupted"))
        assert worker.stop() == 0
        assert (notes(shop, "interrupted"), interrupted.ready()) == (["began", "clean"], False)
        assert celeriac.Operator(app).cancel(interrupted.id).withdrawn == (interrupted.id,)
        assert "NotImplementedError" not in worker.log


def test_check_does_nothing_outside_a_worker():
    assert celeriac.raise_if_cancelled() is None


@pytest.mark.full(except_for=["asyncio"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "asyncio"])
def test_cancel_returns_after_the_cleanup_of_an_async_task(project, executor):
    with running_shop(project, executor) as (shop, _, app):
        result = app.send_task("awaits", ("watch",))
        eventually(lambda: notes(shop, "watch"))
        cancelled = celeriac.Operator(app).cancel(result.id)
        # On a stalled machine, `cancel` stops waiting, and says so.
        assert notes(shop, "watch") == ["began", "clean"] or cancelled.told == (result.id,)


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_on_failure_runs_once_for_every_final_failure(project, executor):
    errors = {
        "raised": "ValueError",
        "rejected": "Reject",
        "killed": "WorkerLostError",
        "slow": "TimeLimitExceeded",
        "killed-exits": "WorkerLostError",
        "slow-raises": "TimeLimitExceeded",
        "slow-exits": "TimeLimitExceeded",
    }
    with running_shop(project, executor) as (shop, worker, app):
        results = [app.send_task("fails", (key,), time_limit=1 if "slow" in key else None) for key in errors]
        eventually(lambda: all(result.failed() for result in results), within=120)
        assert worker.stop() == 0
        assert dead_letters(shop).keys() == {result.id for result in results}
    assert {key: notes(shop, key) for key in errors} == {
        key: [f"failed:{name}"] for key, name in errors.items()
    }


@pytest.mark.full
def test_on_failure_runs_after_the_last_of_several_timeouts(project):
    with running_shop(project, "processes") as (shop, _, app):
        app.send_task("repeats", ("repeated",), time_limit=1)
        eventually(lambda: dead_letters(shop), within=120)
        # Celery itself calls it after each of them.
        assert len(notes(shop, "repeated")) == 3


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "gevent"])
def test_task_that_catches_its_termination_does_not_succeed(project, executor):
    with running_shop(project, executor) as (shop, worker, app):
        limited = app.send_task("catches", ("limited",), time_limit=1)
        eventually(limited.ready)
        interrupted = app.send_task("catches", ("interrupted",))
        eventually(lambda: notes(shop, "interrupted"))
        assert worker.stop() == 0
        assert not interrupted.ready()
        assert celeriac.Operator(app).cancel(interrupted.id).withdrawn == (interrupted.id,)
        # gevent raises the limit inside the task, which may handle it.
        assert app.AsyncResult(limited.id).state == ("SUCCESS" if executor == "gevent" else "FAILURE")


@pytest.mark.full
def test_on_failure_runs_once_for_a_task_that_kills_whole_workers(project):
    with running_shop(project, "threads") as (shop, first, app):
        result, worker = app.send_task("fails", ("killed",)), first
        while not notes(shop, "killed"):
            eventually(lambda worker=worker: notes(shop, "killed") or not worker.is_running(), within=120)
            worker = worker if worker.is_running() else shop.start_celeriac("worker", "web")
        assert (notes(shop, "killed"), result.state) == (["failed:WorkerLostError"], "FAILURE")
