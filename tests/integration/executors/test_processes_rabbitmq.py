"""The `processes` executor on RabbitMQ, where the parent consumes and acknowledges for the slots."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing

import pytest
from kombu import Connection

from applications.processes_shop import PLAN, TASKS, Shop
from faults.redis_faults import Proxy
from servers.rabbitmq_server import RabbitMQServer
from support.project import Project
from support.waiting import eventually

RABBITMQ_PLAN = PLAN.replace("broker =", 'results = "sqlite:///.celeriac/results.db"\nbroker =')
HEARTBEAT_S = 4
HEARTBEAT_PLAN = f"{RABBITMQ_PLAN}[celery]\nbroker_heartbeat = {HEARTBEAT_S}\n"
GIL_TASK = """
@shared_task(name="shop.hold_gil")
def hold_gil(seconds):
    import ctypes
    with Path("gil.runs").open("a") as runs:
        print(os.getpid(), file=runs)
    ctypes.PyDLL(None).sleep(seconds)
"""


@pytest.fixture(scope="module")
def shop(rabbitmq_server: RabbitMQServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    environ = {"SHOP_BROKER": rabbitmq_server.new_vhost()}
    project = Project(tmp_path_factory.mktemp("shop"), plan=RABBITMQ_PLAN, tasks=TASKS, environ=environ)
    yield Shop(project).start()
    project.close()


def test_a_hard_limit_ends_the_task_once(shop: Shop) -> None:
    assert shop.ask("out = end(t.hard.delay())") == "TimeLimitExceeded(0.5)"
    assert shop.ask("out = end(t.add.delay(1, 2))") == 3
    assert len(shop.runs("hard")) == 1


def test_task_that_kills_its_process_is_dead_lettered_after_three_runs(shop: Shop) -> None:
    assert "WorkerLostError" in shop.ask("out = end(t.poison.delay())")
    assert len(shop.runs("poison")) == 3


@pytest.mark.full
def test_early_acked_task_fails_when_its_process_exits(shop: Shop) -> None:
    assert "WorkerLostError" in shop.ask("out = end(t.early.delay())")


def test_a_terminated_task_is_revoked_and_runs_once(shop: Shop) -> None:
    out = shop.ask(
        "import pathlib\n"
        "sent = t.hold.delay('revoked')\n"
        "while not pathlib.Path('revoked.runs').exists(): time.sleep(0.05)\n"
        "sent.revoke(terminate=True)\n"
        "out = [end(sent), end(t.add.delay(2, 3)), end(t.add.delay(3, 3))]"
    )
    assert "TaskRevokedError" in out[0]
    assert out[1:] == [5, 6]
    assert len(shop.runs("revoked")) == 1


def test_task_of_a_killed_slot_is_requeued_immediately(shop: Shop, time_budget) -> None:
    shop.send("shop.hold", '"killed"')
    eventually(lambda: shop.runs("killed"))
    began = time.monotonic()
    os.kill(shop.runs("killed")[0], signal.SIGKILL)
    eventually(lambda: len(shop.runs("killed")) == 2)
    time_budget(time.monotonic() - began, 20)
    shop.go("killed")


@pytest.mark.full
def test_task_of_an_unreachable_host_is_requeued(rabbitmq_server: RabbitMQServer, project) -> None:
    url = rabbitmq_server.new_vhost()
    with closing(Proxy(rabbitmq_server.port)) as proxy, Connection(url) as connection:
        environ = {"SHOP_BROKER": url.replace(f":{rabbitmq_server.port}/", f":{proxy.port}/")}
        shop = Shop(project(plan=HEARTBEAT_PLAN, tasks=TASKS, environ=environ)).start()
        shop.send("shop.hold", '"cut"')
        eventually(lambda: shop.runs("cut"), within=60)
        declare = connection.default_channel.queue_declare
        with proxy.stalled():
            eventually(lambda: declare("default", passive=True).message_count == 1, within=50, every=0.25)
        shop.go("cut")


@pytest.mark.full
def test_slot_that_holds_the_gil_keeps_its_connection(rabbitmq_server: RabbitMQServer, project) -> None:
    environ = {"SHOP_BROKER": rabbitmq_server.new_vhost()}
    shop = Shop(project(plan=HEARTBEAT_PLAN, tasks=TASKS + GIL_TASK, environ=environ)).start()
    assert shop.ask(f"out = end(t.hold_gil.delay({4 * HEARTBEAT_S}))") is None
    # Both slots still consume.
    for name in ("first", "second"):
        shop.send("shop.hold", f'"{name}"')
    eventually(lambda: shop.runs("first") and shop.runs("second"), within=60)
    for name in ("first", "second"):
        shop.go(name)
    assert len(shop.runs("gil")) == 1
    assert "connection to RabbitMQ lost" not in shop.worker.log
