"""Observing stock workers, awaiting the results of an adopted app, and cancelling by id prefix."""

import asyncio
import json
import threading
from uuid import uuid4

import pytest
from celery import Celery
from redis import Redis

import celeriac
from celeriac.tasks.typed import waiting
from celeriac.transports.redis.separator import infer_separator_from_binding
from support.waiting import eventually

APP = """\
from celery import Celery
from kombu.serialization import register
from kombu.utils.json import dumps, loads

register("shop", dumps, loads, content_type="application/x-shop-json", content_encoding="utf-8")
app = Celery("shop", broker={broker!r})
app.conf.update(accept_content=["shop"], task_serializer="shop", broker_transport_options={{"sep": ":"}})
"""


@pytest.mark.parametrize(
    ("binding", "separator"),
    [
        ("default.#::default", ":"),
        ("||celery@host.celery.pidbox", "|"),
        ("mail::::mail", "::"),
        ("a__b\x06\x16\x06\x16mail", "\x06\x16"),
        ("mail.*:^mail\\..*?$:mail", None),
    ],
)
def test_separator_is_read_from_a_binding(binding, separator):
    assert infer_separator_from_binding(binding) == separator


@pytest.mark.full
def test_stock_worker_with_its_own_separator_and_content_type_is_found(project, redis_server, tmp_path):
    redis_server.flush()
    environ = {"XDG_STATE_HOME": str(tmp_path / "state"), "CELERIAC_CONTENT_TYPE": "application/x-shop-json"}
    shop = project(plan=None, tasks=None, environ=environ)
    shop.write("shop.py", APP.format(broker=redis_server.url))
    options = ("-P", "solo", "-Q", "mail", "-l", "info", "--without-mingle", "--without-gossip")
    worker = shop.start_celery("-A", "shop", "worker", *options)
    worker.wait_for_log("ready.")

    def consumers() -> dict[str, int]:
        status = json.loads(shop.celeriac("status", "--json", "--broker", redis_server.url).stdout)
        return {queue["name"]: queue["consumers"] for queue in status["queues"]}

    eventually(lambda: consumers().get("mail") == 1, every=0.5)
    assert "ContentDisallowed" not in worker.log

    # A query with another separator would leave a binding that makes the worker's replies fail.
    wrong = shop.celeriac("status", "--broker", redis_server.url, "--broker-option", "sep=|")
    assert "its workers could not reply" in wrong.stdout + wrong.stderr
    with Redis.from_url(redis_server.url) as client:
        assert not any(b"|" in binding for binding in client.smembers("_kombu.binding.reply.celery.pidbox"))


@pytest.mark.full
def test_queues_are_listed_although_workers_reply_with_pickle(project, redis_server, tmp_path):
    redis_server.flush()
    shop = project(
        plan=None, tasks=None, environ={"XDG_STATE_HOME": str(tmp_path / "state"), "C_FORCE_ROOT": "1"}
    )
    settings = 'task_serializer="pickle", accept_content=["json", "pickle"]'
    shop.write(
        "shop.py", f'import celery\napp = celery.Celery("shop", broker="{redis_server.url}", {settings})\n'
    )
    shop.start_celery("-A", "shop", "worker", "-P", "solo", "-Q", "mail", "-l", "info").wait_for_log("ready.")

    def status_with_an_error():
        status = json.loads(shop.celeriac("status", "--json", "--broker", redis_server.url).stdout)
        return (
            status["broker_error"] and all(queue["consumers"] != 0 for queue in status["queues"]) and status
        )

    status = eventually(status_with_an_error, every=0.5)
    assert status["broker_error"].startswith("BROKER-661")
    assert {queue["name"]: queue["consumers"] for queue in status["queues"]}["mail"] is None


@pytest.mark.full
def test_rabbitmq_queues_are_named_by_the_workers(project, rabbitmq_server, tmp_path):
    url = rabbitmq_server.new_vhost()
    shop = project(plan=None, tasks=None, environ={"XDG_STATE_HOME": str(tmp_path / "state")})
    shop.write("shop.py", f'import celery\napp = celery.Celery("shop", broker="{url}")\n')
    assert "management API" in shop.celeriac("queues", "--broker", url).stderr
    options = ("-P", "solo", "-Q", "invoices,mail", "-l", "info", "--without-mingle")
    shop.start_celery("-A", "shop", "worker", *options).wait_for_log("ready.")

    def consumers() -> dict[str, int]:
        queues = json.loads(shop.celeriac("queues", "--json", "--broker", url).stdout)["queues"]
        return {queue["name"]: queue["consumers"] for queue in queues}

    eventually(lambda: consumers() == {"invoices": 1, "mail": 1}, every=0.5)


@pytest.mark.parametrize("backend", ["redis", "postgres"])
def test_result_of_wakes_on_the_backends_notification(request, tmp_path, monkeypatch, backend):
    # With these intervals, only a notification can end the wait.
    monkeypatch.setattr(waiting, "NOTIFIED_INTERVAL_S", 3600)
    monkeypatch.setattr(waiting, "_FIRST_INTERVAL_S", 3600)
    server = request.getfixturevalue(f"{backend}_server")
    url = server.url if backend == "redis" else server.new_database()
    app = celeriac.adopt(Celery(set_as_current=False), celeriac.Plan(folder=tmp_path, results=url))
    result, was_read = app.AsyncResult(str(uuid4())), threading.Event()
    ready = result.ready
    monkeypatch.setattr(result, "ready", lambda: ready() or was_read.set())

    async def main():
        waiter = asyncio.create_task(celeriac.result_of(result, 60))
        await asyncio.to_thread(was_read.wait, 60)
        app.backend.mark_as_done(result.id, 5)
        return await waiter

    assert asyncio.run(main()) == 5


def test_cancel_accepts_an_id_prefix(project):
    shop = project(plan='[celeriac]\nimports = ["shop_tasks"]\n[queues.default]\n', tasks=None)
    shop.write("shop_tasks.py", "import celeriac\n\n@celeriac.task(name='noop')\ndef noop(): ...\n")
    task_id = shop.celeriac("send", "noop").stdout.strip()

    cancelled = shop.celeriac("cancel", task_id[:8], "--json")

    assert json.loads(cancelled.stdout)["withdrawn"] == [task_id]
