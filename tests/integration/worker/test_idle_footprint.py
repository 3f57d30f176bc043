"""The requests and connections of an idle worker with default settings. A slow machine only makes fewer requests."""

import json
import time

import pytest

from servers.postgres_server import DISPOSABLE, running_postgres
from servers.redis_server import running_redis
from support.request_counts import counting_redis_requests, counting_statements
from support.waiting import eventually

QUEUES = ["default", *(f"queue{number}" for number in range(19))]
PLAN = f"""
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${{BROKER}}"

[pools.web]
queues = {json.dumps(QUEUES)}
concurrency = 8
""" + "".join(f"[queues.{queue}]\n" for queue in QUEUES)
SEND = """
import celeriac
app = celeriac.create_app("celeriac.toml")
for result in [app.send_task("shop.add", (number, 1)) for number in range(50)]:
    result.get(timeout=60)
"""
REQUESTS_PER_MINUTE = 200
#: Every periodic request falls into a window of this length, except those of the janitor.
WINDOW_S = 20


def count_connections(worker, port: int) -> int:
    # A slot inherits the sockets of its parent.
    sockets = (each for process in worker.family() for each in process.net_connections())
    return len({each.laddr for each in sockets if each.status == "ESTABLISHED" and each.raddr.port == port})


@pytest.mark.full
@pytest.mark.parametrize("history", ["new", "used"])
def test_idle_worker_needs_few_requests_and_connections(project, tmp_path, history):
    settings = DISPOSABLE | {"shared_preload_libraries": "pg_stat_statements"}
    with running_redis(tmp_path) as redis, running_postgres(settings) as postgres:
        shops = [project(plan=PLAN, environ={"BROKER": server.url}) for server in (redis, postgres)]
        workers = [shop.start_celeriac("worker", "web") for shop in shops]
        for worker in workers:
            worker.wait_for_log(" ready", within=120)
            if history == "used":
                worker.project.run("python", "-c", SEND).check_returncode()
        time.sleep(5)  # The requests of the start-up would otherwise spoil the first window.

        def is_cheap() -> bool:
            with (
                counting_redis_requests(redis.port) as commands,
                counting_statements(postgres.url) as statements,
            ):
                time.sleep(WINDOW_S)
            for requests in (commands, statements):
                assert 0 < requests.total() * 60 / WINDOW_S <= REQUESTS_PER_MINUTE, requests
            assert 0 < count_connections(workers[0], redis.port) <= 5
            assert 0 < count_connections(workers[1], postgres.port) <= 3
            return True

        eventually(is_cheap, within=100)
