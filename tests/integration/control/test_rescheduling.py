"""`celeriac reschedule` on the brokers that support it, and its error on the others."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from celeriac import create_app
from celeriac.control.actions.rescheduling import reschedule
from celeriac.deadletters import CallEdit
from celeriac.errors import BrokerError
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${SHOP_BROKER}"
results = "sqlite:///.celeriac/results.db"

[queues.default]

[pools.web]
queues = ["default"]
executor = "solo"
"""
TASKS = """\
from celery import shared_task

@shared_task(name="shop.price", bind=True)
def price(self, item, price=0):
    return [item, price, self.request.retries]
"""


@pytest.fixture(params=["sqlite", "redis", "cluster", pytest.param("postgres", marks=pytest.mark.full)])
def shop(request, project, monkeypatch):
    url = "sqlite:///.celeriac/broker.db"
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        url = server.url
    elif request.param == "postgres":
        url = request.getfixturevalue("postgres_url")
    elif request.param == "cluster":
        url = request.getfixturevalue("redis_cluster").space()
    monkeypatch.setenv("SHOP_BROKER", url)
    return project(plan=PLAN, tasks=TASKS, environ={"SHOP_BROKER": url})


@pytest.fixture
def app(shop):
    app = create_app(shop.folder / "celeriac.toml")
    app.set_current()
    yield app
    app.close()


def send(app, *args, **options):
    return app.send_task("shop.price", args, queue="default", **{"countdown": 3600, **options})


@pytest.mark.full
def test_rescheduled_task_runs_at_its_new_time_with_its_new_arguments(shop, app):
    later, due_at = send(app, "later", countdown=10), time.time() + 10
    # The command might not start before the task is due.
    reschedule(app.celeriac.plan, app, later.id, due_at=due_at + 7200)
    sooner, corrected = send(app, "sooner"), send(app, "corrected")
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready")
    edited = shop.celeriac("reschedule", corrected.id, "--set", "kwargs.price=12", "--json")
    assert json.loads(edited.stdout)["is_edited"], edited.stderr
    for each in (sooner, corrected):
        said = shop.celeriac("reschedule", each.id, "--eta", "1s")
        assert said.stdout.startswith("shop.price runs at 20"), said.stderr
    assert sooner.get(timeout=60) == ["sooner", 0, 0]
    assert corrected.get(timeout=60) == ["corrected", 12, 0]
    eventually(lambda: time.time() > due_at + 1, within=60)
    assert later.state == "PENDING"
    why = json.loads(shop.celeriac("why", later.id, "--json").stdout)
    assert why["verdict"] == "delayed"
    audit = shop.celeriac("audit").stdout
    assert audit.count("reschedule") == 4
    again = shop.celeriac("reschedule", sooner.id, "--eta", "1h")
    assert (again.returncode, again.stderr[:10]) == (1, "BROKER-025")
    assert shop.celeriac("reschedule", later.id).returncode == 2
    worker.stop()


@pytest.mark.full(except_for=["redis"])
def test_invalid_change_leaves_the_task_unchanged(shop, app):
    sent = send(app, "kept", expires=datetime.now(UTC) + timedelta(hours=3))
    bad = shop.celeriac("reschedule", sent.id, "--set", "kwargs.no.such=1")
    assert bad.stderr.startswith("LETTER-013")
    assert shop.celeriac("reschedule", sent.id, "--args", "[1, 2, 3]").stderr.startswith("BROKER-028")
    assert shop.celeriac("reschedule", sent.id, "--eta", "4h").stderr.startswith("BROKER-026")
    done = reschedule(app.celeriac.plan, app, sent.id, due_at=time.time() + 60)
    assert not done.is_edited
    with app.connection_for_write() as connection:
        message = connection.default_channel.find_delayed_task_message(["default"], sent.id)
        assert message.payload[0] == ["kept"]
        assert message.headers["expires"]


@pytest.mark.full(except_for=["cluster"])
def test_concurrent_changes_all_apply_without_duplicating_the_task(shop, app):
    sent = send(app, "one")
    plan = app.celeriac.plan

    def change(number):
        reschedule(plan, app, sent.id, change=CallEdit(values=((f"kwargs.by{number}", number),)))

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(change, range(8)))
    with app.connection_for_write() as connection:
        channel = connection.default_channel
        assert channel.find_delayed_task_message(["default"], sent.id).payload[1] == {
            f"by{it}": it for it in range(8)
        }
        assert channel.queue_purge("default") == 1


def test_rabbitmq_refuses_to_reschedule(project, rabbitmq_server, monkeypatch):
    monkeypatch.setenv("SHOP_BROKER", rabbitmq_server.new_vhost())
    shop = project(plan=PLAN, tasks=TASKS)
    app = create_app(shop.folder / "celeriac.toml")
    with pytest.raises(BrokerError, match="BROKER-016 RabbitMQ provides no way to change a delayed task"):
        reschedule(app.celeriac.plan, app, "any", due_at=time.time() + 60)
    app.close()
