"""On RabbitMQ, delayed tasks wait in the broker and do not use a worker's prefetch capacity."""

import json
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from servers.rabbitmq_server import RabbitMQServer, running_rabbitmq
from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "rabbits"
imports = ["shop_tasks"]
broker = "${BROKER}"
results = "sqlite:///.celeriac/results.db"
[queues.default]
[queues."mail.out"]
[pools.web]
queues = ["default", "mail.out"]
executor = "threads"
concurrency = 2
prefetch = 1
[tasks."shop.mail"]
queue = "mail.out"
retry = { limit = 2, backoff = "1200ms", jitter = false }
[tasks."shop.call"]
rate = "2/s"
"""
TASKS = """\
import time
from celery import shared_task

@shared_task(name="shop.now")
def now():
    return time.time()

@shared_task(name="shop.call")
def call():
    return time.time()

@shared_task(name="shop.mail", bind=True)
def mail(self):
    if self.request.retries < 2:
        raise OSError("not yet")
    return [time.time(), self.request.delivery_info["routing_key"]]
"""
ASK = """\
import json, time
from celeriac import create_app
app = create_app()
import shop_tasks as t
{what}
print(json.dumps(out))
"""


@pytest.fixture(scope="module", params=["newest", "oldest"])
def shop(
    request: pytest.FixtureRequest, rabbitmq_server: RabbitMQServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Project]:
    with ExitStack() as running:
        url = (
            rabbitmq_server.new_vhost()
            if request.param == "newest"
            else running.enter_context(
                running_rabbitmq(tmp_path_factory.mktemp("rabbitmq"), is_oldest=True)
            ).url
        )
        project = Project(
            tmp_path_factory.mktemp("shop"),
            plan=PLAN,
            tasks=TASKS,
            environ={"BROKER": url},
        )
        running.callback(project.close)
        project.start_celeriac("worker", "web").wait_for_log("ready.")
        yield project


def ask(shop: Project, what: str) -> list[float]:
    said = shop.run("python", "-c", ASK.format(what=what), within=60.0)
    assert said.returncode == 0, said.stderr
    return json.loads(said.stdout.splitlines()[-1])


@pytest.mark.full
def test_delayed_tasks_do_not_block_ready_ones(shop: Project, time_budget) -> None:
    took = ask(
        shop,
        "late = [t.now.apply_async(countdown=3600) for _ in range(30)]\n"
        "rated = [t.call.delay() for _ in range(12)]\n"
        "began = time.time()\n"
        "out = [t.now.delay().get(timeout=60) - began for _ in range(3)]\n",
    )
    time_budget(max(took), 10)

    def delayed() -> int:
        queues = json.loads(shop.celeriac("queues", "--json").stdout)["queues"]
        return sum(queue["delayed"] for queue in queues if queue["name"] == "celery_delayed")

    eventually(lambda: delayed() >= 30)


@pytest.mark.full
def test_a_delayed_task_runs_when_it_is_due(shop: Project, time_budget) -> None:
    late = ask(
        shop,
        "began = time.time()\n"
        "sent = [(s, t.now.apply_async(countdown=s)) for s in (0.5, 1.5, 3.2)]\n"
        "out = [each.get(timeout=60) - began - s for s, each in sent]",
    )
    assert min(late) >= 0
    time_budget(max(late), 5)


@pytest.mark.full
def test_a_retry_waits_at_the_broker_and_comes_back_to_its_queue(shop: Project, time_budget) -> None:
    took, queue = ask(
        shop, "began = time.time()\nran, queue = t.mail.delay().get(timeout=60)\nout = [ran - began, queue]"
    )
    assert took >= 3.6
    time_budget(took, 15)
    assert queue == "mail.out"


@pytest.mark.full
def test_delayed_task_reaches_a_recreated_queue(shop: Project) -> None:
    ran = ask(
        shop,
        "t.now.apply_async(countdown=1.5).get(timeout=60)\n"
        "with app.connection_for_write() as connection:\n"
        "    connection.default_channel.queue_delete('default')\n"
        "t.now.delay().get(timeout=60)\n"
        "out = [t.now.apply_async(countdown=1.5).get(timeout=60)]",
    )
    assert ran


@pytest.mark.full
def test_repeatedly_cancelling_a_consumer_loses_no_task(shop: Project) -> None:
    ran = ask(
        shop,
        "sent = []\n"
        "for _ in range(40):\n"
        "    sent += [t.now.delay() for _ in range(25)]\n"
        "    app.control.cancel_consumer('default', reply=True, timeout=5, limit=1)\n"
        "    app.control.add_consumer('default', reply=True, timeout=5, limit=1)\n"
        "out = [each.get(timeout=60) for each in sent]",
    )
    assert len(ran) == 1000


@pytest.mark.full(except_for=["newest"])
def test_a_task_that_has_expired_ends_as_revoked(shop: Project) -> None:
    how = ask(
        shop,
        "from datetime import UTC, datetime, timedelta\n"
        "sent = t.now.apply_async(expires=datetime.now(UTC) - timedelta(seconds=1))\n"
        "out = [str(sent.get(timeout=60, propagate=False)), sent.state]",
    )
    assert how == ["expired", "REVOKED"]
