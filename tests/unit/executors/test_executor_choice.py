"""The rules by which a pool gets its executor."""

from types import SimpleNamespace

import pytest
from celery import Celery, bootsteps, signals
from celery.worker.control import Panel
from celery.worker.request import Request

import celeriac
from celeriac.executors import executor_choice
from celeriac.executors.executor_choice import choose_executor
from celeriac.plan import Autoscale, Plan, Pool, Queue


class OwnStep(bootsteps.Step):
    pass


class OwnRequest(Request):
    pass


def own_function(**_):
    pass


@pytest.fixture
def choose(tmp_path, monkeypatch):
    """Return a function that builds an app and chooses its executor, unaffected by other tests' handlers."""
    monkeypatch.setattr(executor_choice, "sys", SimpleNamespace(platform="linux"))
    monkeypatch.setattr(Panel, "data", {})
    for name in ("task_received", "task_revoked", "task_rejected", "task_unknown"):
        monkeypatch.setattr(getattr(signals, name), "receivers", [])

    def choose_for(prepare=lambda app: None, *, broker="sqlite:///broker.db", settings=None, **pool):
        plan = Plan(
            folder=tmp_path,
            broker=broker,
            queues={"default": Queue()},
            pools={"web": Pool(queues=("default",), **pool)},
        )
        with Celery("shop", set_as_current=False) as app:
            app.conf.update(settings or {})
            celeriac.adopt(app, plan)
            # Other tests' shared tasks are added to every app.
            app.finalize()
            for name in [name for name in app.tasks if not name.startswith("celery.")]:
                app.tasks.unregister(name)
            prepare(app)
            return choose_executor(plan, "web", lambda: app)

    return choose_for


@pytest.mark.parametrize(
    "broker",
    [
        "sqlite:///broker.db",
        "redis://127.0.0.1:1/0",
        "postgresql://127.0.0.1:1/shop",
        "amqp://127.0.0.1:1",
        "amqps://127.0.0.1:1",
        "sqs://key:secret@127.0.0.1:1",
    ],
)
def test_default_is_processes(choose, broker):
    def add_ordinary_task(app):
        app.task(own_function, shared=False, rate_limit="1/s", time_limit=5)

    chosen = choose(
        add_ordinary_task, broker=broker, autoscale=Autoscale(min=1, max=80), max_tasks_per_child=1000
    )
    assert (chosen.executor, chosen.is_automatic) == ("processes", True)


@pytest.mark.parametrize(
    ("options", "executor", "reason"),
    [
        ({"executor": "prefork"}, "prefork", "the plan"),
        ({"executor": "processes", "concurrency": 100}, "processes", "the plan"),
        ({"profile": "io"}, "threads", 'the profile "io"'),
        ({"profile": "cpu"}, "prefork", 'the profile "cpu"'),
        ({"settings": {"worker_pool": "prefork"}}, "prefork", "worker_pool"),
        ({"settings": {"worker_pool": "processes"}}, "prefork", "worker_pool"),
        ({"settings": {"worker_pool": "threads"}}, "threads", "worker_pool"),
        ({"settings": {"worker_pool": "shop.pools:Pool"}}, "shop.pools:Pool", "worker_pool"),
    ],
)
def test_named_executor_is_used(choose, options, executor, reason):
    chosen = choose(**options)
    assert (chosen.executor, chosen.is_automatic) == (executor, False)
    assert reason in chosen.reason


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"broker": "redis://127.0.0.1:1", "settings": {"broker_transport": "redis"}}, "does not support"),
        ({"max_tasks_per_child": 1}, "max_tasks_per_child = 1"),
        ({"settings": {"worker_pool_start_method": "spawn"}}, "worker_pool_start_method"),
        (
            {"settings": {"worker_consumer": "shop.consumer:Consumer"}},
            "worker_consumer shop.consumer:Consumer",
        ),
    ],
)
def test_settings_that_require_prefork(choose, options, reason):
    chosen = choose(**options)
    assert (chosen.executor, chosen.is_automatic) == ("prefork", True)
    assert reason in chosen.reason


@pytest.mark.parametrize(
    ("prepare", "reason"),
    [
        (lambda app: app.steps["worker"].add(OwnStep), "bootstep"),
        (lambda app: app.steps["consumer"].add("shop.steps:Step"), "bootstep shop.steps:Step"),
        (lambda app: app.task(own_function, shared=False, Request=OwnRequest), "request class"),
        (lambda app: app.task(own_function, shared=False, Strategy="shop:batches"), "task strategy"),
        (lambda app: signals.task_revoked.connect(own_function), "task_revoked handler"),
        (lambda app: Panel.data.update(flush=own_function), "remote control command"),
    ],
)
def test_code_for_the_main_process_requires_prefork(choose, prepare, reason):
    chosen = choose(prepare)
    assert chosen.executor == "prefork"
    assert reason in chosen.reason


def test_macos_uses_prefork(choose, monkeypatch):
    monkeypatch.setattr(executor_choice, "sys", SimpleNamespace(platform="darwin"))
    assert choose()[:2] == ("prefork", "processes is the default only on Linux")
