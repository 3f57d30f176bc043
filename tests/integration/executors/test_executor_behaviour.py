"""Behaviour that must be the same on every executor, checked on real workers."""

import signal

import psutil
import pytest
from celery import Celery

import celeriac
from celeriac.observe.metrics.counts import CounterFileDirectory
from celeriac.observe.metrics.names import PAYLOAD
from celeriac_probe import probe
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
mingle = false
{settings}
[metrics]
"""

TASKS = """\
import asyncio, multiprocessing, os, time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import redis.asyncio
from celery import shared_task, signals

from celeriac.system.loops import BackgroundLoop

cache = redis.asyncio.Redis.from_url(os.environ.get("CACHE_URL", "redis://"), retry=None)

@shared_task(name="shop.visit", bind=True)
async def visit(self, padding=""):
    await asyncio.gather(cache.ping(), asyncio.sleep(0.05))
    return self.request.id

@shared_task(name="shop.hang", time_limit=1)
async def hang():
    await asyncio.Event().wait()

@shared_task(name="shop.parallel")
def parallel(method):
    context = multiprocessing.get_context(method)
    with context.Pool(1) as pool, ProcessPoolExecutor(1, mp_context=context) as executor:
        return pool.map(abs, [-1]) + list(executor.map(abs, [-2]))

@shared_task(name="shop.orphan")
def orphan(method):
    executor = ProcessPoolExecutor(1, mp_context=multiprocessing.get_context(method))
    pid = executor.submit(os.getpid).result()
    working = executor.submit(time.sleep, 600)
    Path("pids").write_text(f"{os.getpid()} {pid}")
    working.result()

@shared_task(name="shop.wait")
def wait():
    Path("started").touch()
    while not Path("finish").exists():
        time.sleep(0.02)
    return "finished"

@shared_task(name="shop.break_loop")
def break_loop():
    def die():
        raise SystemExit
    BackgroundLoop("sweeper", die, 1).start()

@signals.worker_process_init.connect
def start_slowly(**_):
    while Path("hold").exists():
        time.sleep(0.02)
"""


def executors(*quick, full=()):
    marked = (pytest.param(name, marks=pytest.mark.full) for name in full)
    return pytest.mark.parametrize("executor", [*quick, *marked])


@pytest.fixture
def start(project):
    apps = []

    def start_worker(executor, settings=None, files=(), **environ):
        if settings is None:
            settings = "" if executor == "solo" else "concurrency = 2"
        shop = project(plan=PLAN.format(executor=executor, settings=settings), tasks=TASKS, environ=environ)
        for name in files:
            shop.write(name, "")
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready.")
        apps.append(celeriac.adopt(Celery("shop", set_as_current=False), shop.folder / "celeriac.toml"))
        apps[-1].conf.include = []
        return shop, worker, apps[-1]

    yield start_worker
    for app in apps:
        app.close()


def health(shop, *, ready=False):
    return probe.check_workers(str(shop.folder), None, 600, ready=ready)[1]


@pytest.mark.full
@executors("prefork", "threads", "gevent", "eventlet", full=["processes", "solo", "asyncio"])
def test_async_tasks_share_a_module_level_client(start, redis_server, executor):
    shop, _, app = start(executor, CACHE_URL=redis_server.database(0))
    results = [app.send_task("shop.visit", ["x" * 50_000]) for _ in range(6)]
    assert [result.get(60) for result in results] == [result.id for result in results]

    counts = CounterFileDirectory(shop.folder / ".celeriac" / "metrics").read_totals()
    assert counts[PAYLOAD.name, "shop.visit"][-1] > 6 * 50_000


@executors(full=["gevent", "prefork", "processes"])
def test_async_task_runs_after_another_exceeded_its_time_limit(start, redis_server, executor):
    _, _, app = start(executor, "concurrency = 1", CACHE_URL=redis_server.database(0))
    app.send_task("shop.hang")
    result = app.send_task("shop.visit")
    assert result.get(60) == result.id


def start_orphan(shop, app, method):
    """Return the process of a task, and the one that it has started with `multiprocessing`."""
    app.send_task("shop.orphan", [method])
    pids = shop.folder / "pids"
    return [
        psutil.Process(int(pid))
        for pid in eventually(lambda: pids.exists() and pids.read_text().split(), within=60)
    ]


def wait_until_ended(process):
    def has_ended():
        try:
            return process.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    eventually(has_ended, within=60)


@pytest.mark.full
@executors("processes", full=["prefork"])
def test_task_can_use_multiprocessing(start, executor):
    _, _, app = start(executor, "concurrency = 1")
    for method in ("fork", "forkserver", "spawn"):
        assert app.send_task("shop.parallel", [method]).get(60) == [1, 2]


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads"])
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_process_pool_of_a_task_ends_with_its_worker(start, executor, method):
    shop, worker, app = start(executor, "concurrency = 1")
    slot, child = start_orphan(shop, app, method)
    # A stopped worker cannot end the child for its slot.
    psutil.Process(worker.pid).suspend()
    slot.kill()
    try:
        wait_until_ended(child)
    finally:
        worker.signal(signal.SIGKILL)


@pytest.mark.full
@executors("processes", full=["prefork"])
def test_soft_time_limit_ends_a_process_of_an_earlier_fork_server(start, executor):
    shop, _, app = start(executor, "concurrency = 1")
    app.send_task("shop.parallel", ["forkserver"]).get(60)
    slot, child = start_orphan(shop, app, "forkserver")
    slot.send_signal(signal.SIGUSR1)
    wait_until_ended(child)


@pytest.mark.full
@executors("processes", full=["prefork"])
def test_worker_forks_although_deprecation_warnings_are_errors(start, executor):
    _, _, app = start(
        executor, "concurrency = 1", files=["finish"], PYTHONWARNINGS="error::DeprecationWarning"
    )
    assert app.send_task("shop.wait").get(60) == "finished"


@executors("threads", full=["prefork", "processes", "gevent"])
def test_remapped_sigterm_stops_the_worker_when_its_last_task_ends(start, executor):
    shop, worker, app = start(executor, 'grace = "1h"', REMAP_SIGTERM="SIGQUIT")
    result = app.send_task("shop.wait")
    eventually((shop.folder / "started").exists, within=60)
    worker.signal(signal.SIGTERM)
    worker.wait_for_log("Warm shutdown")
    shop.write("finish", "")
    assert worker.wait() == 0
    assert result.get(60) == "finished"


@executors(full=["prefork", "processes"])
def test_repeated_remapped_sigterm_lets_the_task_finish(start, executor):
    shop, worker, app = start(executor, 'grace = "1h"', REMAP_SIGTERM="SIGQUIT")
    result = app.send_task("shop.wait")
    eventually((shop.folder / "started").exists, within=60)
    # A second request for a cold shutdown would interrupt the task, and a third would kill it.
    for count in range(1, 5):
        worker.signal(signal.SIGTERM)
        eventually(lambda count=count: worker.log.count("Warm shutdown") == count, within=60)
    shop.write("finish", "")
    assert worker.wait() == 0
    assert result.get(60) == "finished"


@executors(full=["prefork", "processes"])
def test_remapped_sigterm_cancels_tasks_after_the_grace_period(start, executor):
    shop, worker, app = start(executor, 'grace = "1s"', REMAP_SIGTERM="SIGQUIT")
    result = app.send_task("shop.wait")
    eventually((shop.folder / "started").exists, within=60)
    worker.stop()
    shop.write("finish", "")
    shop.start_celeriac("worker", "web")
    assert result.get(60) == "finished"


@pytest.mark.full
def test_worker_warns_about_a_decorator_limit_that_it_cannot_enforce(start):
    shop, worker, _ = start("threads")
    assert 'PLAN-244 pool "web" ignores the time_limit of shop.hang' in shop.celeriac("check").stderr
    worker.wait_for_log("ignores the time_limit of shop.hang")


@pytest.mark.full
@executors("processes", full=["prefork", "threads", "solo", "gevent", "eventlet", "asyncio"])
def test_probe_fails_when_a_background_loop_dies(start, executor):
    shop, _, app = start(executor)
    eventually(lambda: health(shop, ready=True).startswith("healthy"), within=60)
    app.send_task("shop.break_loop")
    eventually(lambda: 'failing: background loop "sweeper" has stopped' in health(shop), within=60)


@pytest.mark.full
def test_worker_is_not_ready_until_one_of_its_slots_consumes(start):
    shop, _, _ = start("processes", files=["hold"])
    eventually(lambda: "not ready: its slots have not started to consume" in health(shop, ready=True))
    assert health(shop).startswith("healthy")
    (shop.folder / "hold").unlink()
    eventually(lambda: health(shop, ready=True).startswith("healthy"), within=60)
