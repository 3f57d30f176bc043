"""A steady load for an hour leaves memory, files, keys and tables where they were."""

from __future__ import annotations

import os
import time
from statistics import mean
from typing import Any

import psutil
import pytest
from redis import Redis

from servers.project import Running
from servers.redis_server import free_port

#: another time than an hour, for a first look
LASTS_S = float(os.environ.get("CELERIAC_SOAK_S", "3600"))
TASKS_A_SECOND = 300
#: of the whole time: until what expires does so as fast as it comes, and what is compared with each other
WARM, PART = 0.25, 0.25
GROWS_AT_MOST = 1.1

PLAN = """\
[celeriac]
imports = ["shop_tasks"]
broker = "{redis}"
results = "sqlite:///.celeriac/results.db"
state = "{postgres}"
[queues.default]
[pools.web]
queues = ["default"]
executor = "processes"
concurrency = 2
[tasks."*"]
results = {{ expires = "1m" }}
[records]
keep = "1m"
[metrics]
address = "127.0.0.1:{port}"
"""
SENDER = f"""\
import time
from celeriac import create_app, send_many
app = create_app()
import shop_tasks
sent, began = 0, time.monotonic()
while True:
    send_many([shop_tasks.add.s(sent, n) for n in range({TASKS_A_SECOND // 10})])
    sent += {TASKS_A_SECOND // 10}
    if sent % {TASKS_A_SECOND * 10} == 0:
        print("sent", sent)
    time.sleep(max(began + sent / {TASKS_A_SECOND} - time.monotonic(), 0))
"""


@pytest.mark.soak
@pytest.mark.timeout(LASTS_S + 300)
def test_nothing_grows_under_a_steady_load(
    redis_server: Any, postgres_server: Any, project: Any, record_property: Any
) -> None:
    database = postgres_server.new_database()
    shop = project(plan=PLAN.format(redis=redis_server.database(9), postgres=database, port=free_port()))
    up = shop.start_celeriac("up")
    up.wait_for_log("ready:")
    sender = shop.start("python", "-c", SENDER)
    seen = []
    ends = time.monotonic() + LASTS_S
    while time.monotonic() < ends:
        time.sleep(LASTS_S / 100)
        assert up.is_running()
        assert sender.is_running(), sender.log
        seen.append(_look(up, sender, shop, redis_server, database))
        print({name: round(value, 1) for name, value in seen[-1].items()}, flush=True)
    record_property("sent", sender.log.split()[-1])
    part = int(len(seen) * PART)
    for name in seen[0]:
        values = [each[name] for each in seen]
        before, after = mean(values[int(len(seen) * WARM) :][:part]), mean(values[-part:])
        record_property(name, [round(before, 1), round(after, 1)])
        assert after <= max(before * GROWS_AT_MOST, before + 2), (name, before, after)


def _look(up: Running, sender: Running, shop: Any, redis: Any, database: str) -> dict[str, float]:
    import psycopg

    processes = [*up.family(), *sender.family()]
    with Redis.from_url(redis.database(9)) as client, psycopg.connect(database) as tables:
        size = tables.execute("SELECT pg_database_size(current_database())").fetchone()
        return {
            "memory_mb": sum(_of(each, lambda it: it.memory_full_info().uss) for each in processes) / 2**20,
            "descriptors": sum(_of(each, psutil.Process.num_fds) for each in processes),
            "files_mb": sum(
                each.stat().st_size for each in shop.folder.glob(".celeriac/**/*") if each.is_file()
            )
            / 2**20,
            "keys": client.dbsize(),
            "redis_mb": client.info("memory")["used_memory"] / 2**20,
            "tables_mb": size[0] / 2**20 if size else 0,
        }


def _of(process: psutil.Process, ask: Any) -> float:
    try:
        return float(ask(process))
    except psutil.NoSuchProcess:
        return 0.0
