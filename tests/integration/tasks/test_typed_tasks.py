"""`@celeriac.task`, `adelay()` and `aget()` with real brokers and result backends."""

import asyncio
import pickle
import threading
from collections.abc import Iterator

import celery
import pytest
from celery.exceptions import TimeoutError as CeleryTimeoutError

import celeriac
from celeriac.internals.celery import default_and_current_apps, set_default_and_current_apps
from celeriac.tasks.typed import waiting


@pytest.fixture(autouse=True)
def restore_current_app() -> Iterator[None]:
    apps = default_and_current_apps()
    yield
    set_default_and_current_apps(*apps)


def make_task(tmp_path, results: str = "", **options):
    app = celeriac.create_app(celeriac.Plan(folder=tmp_path, results=results))

    @celeriac.task(app=app, name="shop.add", shared=False, **options)
    def add(x, y):
        return x + y

    return add


@pytest.fixture(params=["redis", "postgres"])
def notifying_backend(request) -> str:
    if request.param == "redis":
        return request.getfixturevalue("redis_server").url
    return request.getfixturevalue("postgres_server").new_database()


def test_task_and_result_are_celerys_own(tmp_path):
    add = make_task(tmp_path, base=celeriac.HeavyTask)
    result = add.delay(1, 2)

    assert isinstance(add, celeriac.HeavyTask) and add.app.tasks["shop.add"](1, 2) == 3
    assert isinstance(result, celery.result.AsyncResult)
    assert pickle.loads(pickle.dumps(result)).id == result.id
    assert add.AsyncResult(result.id) == result


def test_eager_results_can_be_awaited_and_pickled(tmp_path):
    add = make_task(tmp_path)
    add.app.conf.task_always_eager = True

    async def main():
        result = await add.adelay(1, y=2)
        with pytest.raises(TypeError, match="unsupported operand"):
            await (await add.adelay(1, "2")).aget()
        return await result.aget(), pickle.loads(pickle.dumps(result)).result

    assert asyncio.run(main()) == (3, 3)


def test_adelay_leaves_the_event_loop_running_while_it_sends(tmp_path):
    sending, released = threading.Event(), threading.Event()

    class Blocked(celeriac.Task):
        def apply_async(self, *args, **options):
            sending.set()
            assert released.wait(60)
            return super().apply_async(*args, **options)

    async def main():
        send = asyncio.create_task(make_task(tmp_path, base=Blocked).adelay(1, 2))
        await asyncio.to_thread(sending.wait, 60)
        released.set()
        return await send

    assert asyncio.run(main()).state == "PENDING"


def test_aget_times_out_like_get_and_needs_a_backend(tmp_path):
    with pytest.raises(CeleryTimeoutError):
        asyncio.run(make_task(tmp_path).delay(1, 2).aget(timeout=0.05))
    with pytest.raises(NotImplementedError, match="No result backend"):
        asyncio.run(make_task(tmp_path, "disabled://").delay(1, 2).aget())


def test_many_waiters_wake_on_notifications_without_polling(tmp_path, notifying_backend, monkeypatch):
    monkeypatch.setattr(waiting, "NOTIFIED_INTERVAL_S", 3600)
    monkeypatch.setattr(waiting, "_FIRST_INTERVAL_S", 3600)
    add = make_task(tmp_path, notifying_backend)
    unready: set[str] = set()
    ready = celery.result.AsyncResult.ready
    monkeypatch.setattr(celery.result.AsyncResult, "ready", lambda self: ready(self) or unready.add(self.id))

    async def main():
        # More waiters than the pool has threads.
        results = await asyncio.gather(*(add.adelay(number, 0) for number in range(30)))
        waiters = asyncio.gather(*(result.aget(timeout=60) for result in results))
        while len(unready) < len(results) and not waiters.done():
            await asyncio.sleep(0.01)
        for number, result in enumerate(results):
            add.backend.mark_as_done(result.id, number)
        return await waiters

    assert asyncio.run(main()) == list(range(30))


def test_positional_option_is_refused():
    with pytest.raises(TypeError, match="name="):
        celeriac.task("shop.add")


@pytest.mark.full
def test_initialized_project_runs_tasks_that_are_sent_from_python(project):
    shop = project(plan=None, tasks=None)
    assert "celeriac.toml and tasks.py" in shop.celeriac("init").stdout
    with (shop.folder / "tasks.py").open("a") as tasks:
        tasks.write(
            "\n@celeriac.task(bind=True)\ndef parent_id(self):\n    return self.request.parent_id\n"
            "\n@celeriac.task\nasync def spawn():\n    return (await parent_id.adelay()).id\n"
        )
    checked = shop.celeriac("check")
    assert (checked.returncode, checked.stderr) == (0, "")
    shop.start_celeriac("worker", "default").wait_for_log("ready.")

    sent = shop.run(
        "python",
        "-c",
        "import asyncio; from tasks import *; parent = spawn.delay()\n"
        "print(asyncio.run(add.delay(2, 3).aget(60)), parent_id.AsyncResult(parent.get(60)).get(60) == parent.id)",
    )

    assert (sent.stdout, sent.stderr) == ("5 True\n", "")


def test_init_imports_existing_tasks_and_overwrites_nothing(project):
    shop = project(plan=None)
    assert shop.celeriac("init").returncode == 0
    assert celeriac.read_plan(shop.folder).imports == ("shop_tasks",)
    assert not (shop.folder / "tasks.py").exists()
    assert "ADOPT-010" in shop.celeriac("init").stderr


def test_init_refers_a_project_with_its_own_app_to_adopt(project):
    shop = project(plan=None, tasks="from celery import Celery\napp = Celery()\n")

    assert "celeriac adopt" in shop.celeriac("init").stderr
    assert not (shop.folder / "celeriac.toml").exists()
