"""A circuit breaker that three real workers share, in front of a failing HTTP service."""

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from servers.redis_server import running_redis
from support.project import Project

pytestmark = pytest.mark.typical

COOL_DOWN_S = 3.0

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
coordination = "{coordination}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 1
replicas = 3

[tasks."shop.call"]
breaker = {{ name = "service", failures = 4, cool_down = "3s" }}
retry = {{ limit = 1, backoff = "0ms" }}
"""

TASKS = """\
import os, urllib.request
import celeriac
from celery import shared_task
from datetime import timedelta

def ask():
    return urllib.request.urlopen(os.environ["SERVICE"], timeout=60).read().decode()

@shared_task(name="shop.call", bind=True)
def call(self):
    return f"{ask()} {self.request.retries}"

@shared_task(name="shop.block")
def block():
    with celeriac.breaker("code", failures=2, cool_down=timedelta(seconds=6), on=OSError):
        return ask()

@shared_task(name="shop.own_trouble")
def own_trouble():
    with celeriac.breaker("code", failures=2, on=OSError):
        raise KeyError("nothing to do with the service")
"""


class Service:
    """An HTTP service that fails until it is mended, and remembers when it was called."""

    def __init__(self) -> None:
        self.calls: list[float] = []
        self.failures = 0
        self.works = False
        service, lock = self, threading.Lock()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                with lock:
                    works = service.works
                    service.calls.append(time.time())
                    service.failures += not works
                self.send_response(200 if works else 503)
                self.end_headers()
                self.wfile.write(b"fine" if works else b"broken")

            def log_message(self, *_: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server.server_address[1]}"


@pytest.fixture
def service() -> Iterator[Service]:
    started = Service()
    yield started
    started.server.shutdown()
    started.server.server_close()


@pytest.fixture(params=["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.full)])
def shop(request, project, service) -> Project:
    where = {
        "broker": "sqlite:///.celeriac/broker.db",
        "coordination": "sqlite:///.celeriac/coordination.db",
        "executor": "prefork",
    }
    if request.param == "redis":
        redis = request.getfixturevalue("redis_server")
        redis.flush()
        where = {"broker": redis.database(4), "coordination": redis.database(5), "executor": "solo"}
    elif request.param == "postgres":
        where |= dict.fromkeys(("broker", "coordination"), request.getfixturevalue("postgres_url"))
    return project(plan=PLAN.format(**where), tasks=TASKS, environ={"SERVICE": service.url})


def app_of(shop: Project):
    from celery import Celery

    import celeriac

    return celeriac.adopt(Celery("shop", set_as_current=False), shop.folder / "celeriac.toml")


@pytest.mark.full
def test_open_breaker_admits_one_probe_per_cool_down(shop, service, eventually):
    up = shop.start_celeriac("up", "--only", "web")
    up.wait_for_log("ready: 3 running", within=60)
    app = app_of(shop)
    sent = [app.send_task("shop.call") for _ in range(12)]
    up.wait_for_log("lets one call through")
    up.wait_for_log("breaker service stays open")
    service.works = True
    outcomes = [str(result.get(timeout=60, propagate=False)) for result in sent]
    assert up.stop() == 0
    assert "breaker service is closed" in up.log

    # Each failed probe reopened the breaker. Two other workers may have been admitted just before it first opened.
    openings = up.log.count("breaker service is open") + up.log.count("breaker service stays open")
    assert 4 <= service.failures - (openings - 1) <= 6, up.log
    fourth_failure, first_success = service.calls[3], service.calls[service.failures]
    assert first_success - fourth_failure >= openings * COOL_DOWN_S * 0.9 - 0.2
    # A task fails only if both of its attempts reached the service. Waiting uses no retry.
    fine = [outcome for outcome in outcomes if outcome.startswith("fine")]
    assert len(fine) >= len(sent) - service.failures // 2, outcomes
    assert set(fine) <= {"fine 0", "fine 1"}
    assert "fine 0" in fine, "a task that only waited has spent no retry"


@pytest.mark.full
def test_breaker_block_defers_the_task_and_counts_only_its_exceptions(shop, service, eventually):
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready")
    app = app_of(shop)
    for name in ("shop.own_trouble", "shop.own_trouble", "shop.block"):
        failed = app.send_task(name)
        failed.get(timeout=60, propagate=False)
        assert failed.state == "FAILURE"
    assert "breaker code is open" not in worker.log
    app.send_task("shop.block").get(timeout=60, propagate=False)
    worker.wait_for_log("breaker code is open")
    service.works = True
    waiting = app.send_task("shop.block")
    worker.wait_for_log("waits for its turn")
    assert waiting.get(timeout=60) == "fine"
    assert len(service.calls) == 3


@pytest.mark.full
def test_tasks_wait_while_the_breaker_store_is_unavailable(
    project, service, redis_server, tmp_path, eventually
):
    redis_server.flush()
    service.works = True
    with running_redis(tmp_path) as store:
        where = {"broker": redis_server.database(4), "coordination": store.url, "executor": "solo"}
        shop = project(plan=PLAN.format(**where), tasks=TASKS, environ={"SERVICE": service.url})
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready")
        os.kill(store.pid, signal.SIGSTOP)
        waiting = app_of(shop).send_task("shop.call")
        worker.wait_for_log("breaker service cannot be read or written, so it counts as open")
        worker.wait_for_log(f"shop.call[{waiting.id}] waits at the broker")
        assert service.calls == []
        os.kill(store.pid, signal.SIGCONT)
        assert waiting.get(timeout=60) == "fine 0"


@pytest.mark.full(except_for=["redis"])
def test_deferred_task_holds_no_slot_and_reset_closes_the_breaker(shop, service):
    plan = shop.folder / "celeriac.toml"
    plan.write_text(plan.read_text().replace('cool_down = "3s"', 'cool_down = "5m"'))
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready")
    app = app_of(shop)
    for _ in range(4):
        app.send_task("shop.call", retries=1)
    worker.wait_for_log("breaker service is open")
    held = app.send_task("shop.call")
    worker.wait_for_log(f"shop.call[{held.id}] waits for its turn")
    service.works = True
    assert app.send_task("shop.block").get(timeout=60) == "fine", (
        "the one slot of this worker is free for others"
    )
    assert not held.ready()

    shown = json.loads(shop.celeriac("breakers", "--json").stdout)["breakers"]
    assert [(it["name"], it["state"], it["tasks"]) for it in shown] == [("service", "open", ["shop.call"])]
    assert "closed" in shop.celeriac("breakers", "--reset", "service").stdout
    assert held.get(timeout=60) == "fine 0"


@pytest.mark.full
@pytest.mark.parametrize(("policy", "is_there"), [('breaker = { name = "b" }', True), ("", False)])
def test_store_driver_is_preloaded_only_if_the_plan_has_a_breaker(project, policy, is_there):
    shop = project(
        plan='[celeriac]\nimports = ["shop_tasks"]\n[queues.default]\n[pools.web]\nqueues = ["default"]\n'
        f'executor = "processes"\nconcurrency = 1\n[tasks."shop.other"]\n{policy}\n',
        tasks="import sys\nfrom celery import shared_task\n\n\n@shared_task(name='shop.look')\ndef look():\n"
        "    return 'celeriac.coordination.sql.store' in sys.modules\n",
    )
    ask = "import celeriac; celeriac.create_app(); from shop_tasks import look; print(look.delay().get(timeout=60))"
    ended = shop.celeriac("up", "--", sys.executable, "-c", ask, within=60)
    assert ended.stdout == f"{is_there}\n", ended.stderr
