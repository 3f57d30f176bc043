"""The heartbeat files of real workers, and what the probe concludes from them."""

import signal
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from celeriac_probe import heartbeats
from faults.redis_faults import FaultyRedis, Proxy
from servers.rabbitmq_server import RabbitMQServer
from support.project import Project

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
{concurrency}
"""

TASKS = """\
import time
from pathlib import Path
from celery import shared_task

@shared_task(name="shop.quick")
def quick():
    pass

@shared_task(name="shop.hold")
def hold():
    quick.apply()  # whose end is not that of this task
    Path("held").touch()
    while not Path("go on").exists():
        time.sleep(0.02)
"""

EMBEDDED = "sqlite:///.celeriac/broker.db"


def heartbeat(shop: Project) -> heartbeats.Heartbeat | None:
    found = heartbeats.read_all(str(shop.folder / ".celeriac" / "workers"))
    return found[0] if found else None


@pytest.mark.parametrize(("executor", "slots"), [("prefork", 2), ("threads", 2), ("solo", 1)])
@pytest.mark.full
def test_heartbeat_reports_slots_and_busy_tasks(
    project: Callable[..., Project], eventually: Callable[..., object], executor: str, slots: int
) -> None:
    concurrency = f"concurrency = {slots}" if executor != "solo" else ""
    shop = project(plan=PLAN.format(broker=EMBEDDED, executor=executor, concurrency=concurrency), tasks=TASKS)
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready.")

    def beats() -> heartbeats.Heartbeat:
        it = heartbeat(shop)
        assert it is not None
        assert it.phase == heartbeats.RUNNING
        assert it.beat_age_s < 2.0
        assert it.pid == worker.pid
        return it

    eventually(lambda: beats().slots == slots)
    first = heartbeat(shop)
    assert first is not None
    shop.celeriac("send", "shop.hold")
    eventually((shop.folder / "held").exists)
    eventually(lambda: (it := heartbeat(shop)) is not None and it.busy == 1)
    # A task in the loop of a solo worker is no hang, even when it has not turned for longer than allowed.
    eventually(lambda: (it := heartbeat(shop)) is not None and (executor != "solo" or it.beat_age_s > 1.2))
    said = shop.celeriac("probe", "--stale", "1.1" if executor == "solo" else "30")
    assert said.returncode == 0, said.stdout
    assert ("running a task in its event loop" in said.stdout) == (executor == "solo")
    (shop.folder / "go on").touch()
    eventually(lambda: beats().busy == 0)
    assert worker.stop() == 0
    assert heartbeat(shop) is None


def test_worker_without_rabbitmq_is_alive_and_connecting(
    project: Callable[..., Project], eventually: Callable[..., object], rabbitmq_server: RabbitMQServer
) -> None:
    with closing(Proxy(rabbitmq_server.port)) as proxy:
        broker = rabbitmq_server.new_vhost().replace(f":{rabbitmq_server.port}/", f":{proxy.port}/")
        plan = PLAN.format(broker=broker, executor="threads", concurrency="concurrency = 1")
        shop = project(plan=plan, tasks=TASKS)
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready.")
        eventually(lambda: (it := heartbeat(shop)) is not None and it.phase == heartbeats.RUNNING)
        proxy.refuse()
    eventually(lambda: (it := heartbeat(shop)) is not None and it.phase == heartbeats.CONNECTING, within=60)
    said = shop.celeriac("probe")
    assert said.returncode == 0
    assert "web-1@" in said.stdout
    assert "connecting for" in said.stdout
    worker.signal_group(signal.SIGKILL)
    worker.wait()
    said = shop.celeriac("probe")
    assert said.returncode == 1
    assert f"gone: its process {worker.pid} exited unexpectedly" in said.stdout


@pytest.mark.parametrize("executor", ["prefork", "threads", "solo"])
@pytest.mark.full
def test_worker_without_redis_is_alive_but_not_ready_until_it_returns(
    project: Callable[..., Project], eventually: Callable[..., object], tmp_path: Path, executor: str
) -> None:
    folder = tmp_path / "redis"
    folder.mkdir()
    server = FaultyRedis(folder)

    def phase() -> int | None:
        found = heartbeat(shop)
        return None if found is None else found.phase

    try:
        shop = project(plan=PLAN.format(broker=server.url, executor=executor, concurrency=""), tasks=TASKS)
        worker = shop.start_celeriac("worker", "web")
        eventually(lambda: phase() == heartbeats.RUNNING, within=60)
        eventually(lambda: shop.celeriac("probe", "--ready").returncode == 0)
        server.kill()
        eventually(lambda: phase() == heartbeats.CONNECTING, within=60)
        said = shop.celeriac("probe")
        assert said.returncode == 0
        assert "connecting for" in said.stdout
        assert shop.celeriac("probe", "--ready").returncode == 1
        server.start()
        eventually(lambda: phase() == heartbeats.RUNNING, within=60)
        eventually(lambda: shop.celeriac("probe", "--ready").returncode == 0)
        assert worker.is_running()
    finally:
        server.kill()
