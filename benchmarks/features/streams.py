"""Compares the latency of a streamed value with a bare XADD and XREAD on the same Redis.

A task on a real worker writes its clock every 5 ms, and this process reads. The systems alternate in short rounds.

python -m benchmarks.features.streams [ROUNDS]
"""

import asyncio
import os
import statistics
import sys
import time
from contextlib import closing
from typing import Any

import redis
import redis.asyncio
from celery import Celery

import celeriac
from benchmarks.harness.processes import child_environ, running_processes, scratch_directory
from benchmarks.publishing import report
from servers.redis_server import running_redis

ROUNDS, VALUES, WARM_UP = 10, 120, 20
_PLAN = """\
[celeriac]
name = "bench"
imports = ["bench_streams"]
broker = "{url}"

[queues.default]

[pools.main]
queues = ["default"]
concurrency = 1
"""
_TASKS = f"""\
import time
import celeriac, redis

@celeriac.task(name="write", bind=True)
def write(self, url, is_bare):
    client, key = redis.Redis.from_url(url), self.request.id
    for _ in range({VALUES}):
        time.sleep(0.005)
        now = str(time.monotonic())
        client.xadd(key, {{"at": now}}) if is_bare else celeriac.write_stream(now)
"""


def _read_bare(_: Celery, url: str, task_id: str) -> list[float]:
    delays_s, last = list[float](), b"0"
    with redis.Redis.from_url(url, protocol=2, socket_timeout=None) as client:
        while len(delays_s) < VALUES:
            reply: Any = client.xread({task_id: last}, block=60_000)
            delays_s += [time.monotonic() - float(fields[b"at"]) for _, fields in reply[0][1]]
            last = reply[0][1][-1][0]
    return delays_s


async def _aread_bare(_: Celery, url: str, task_id: str) -> list[float]:
    delays_s, last = list[float](), b"0"
    async with redis.asyncio.Redis.from_url(url, protocol=2, socket_timeout=None) as client:
        while len(delays_s) < VALUES:
            reply: Any = await client.xread({task_id: last}, block=60_000)
            delays_s += [time.monotonic() - float(fields[b"at"]) for _, fields in reply[0][1]]
            last = reply[0][1][-1][0]
    return delays_s


def _read(app: Celery, _: str, task_id: str) -> list[float]:
    return [time.monotonic() - float(at) for at in celeriac.read_stream(task_id, app=app, timeout=60)]


async def _aread(app: Celery, _: str, task_id: str) -> list[float]:
    return [time.monotonic() - float(at) async for at in celeriac.aread_stream(task_id, app=app, timeout=60)]


READERS: dict[str, Any] = {
    "XREAD": _read_bare,
    "read_stream": _read,
    "XREAD with asyncio": _aread_bare,
    "aread_stream": _aread,
}


def main(rounds: int) -> None:
    """Print each reader's median and 90th percentile, and save them."""
    load, delays_s = os.getloadavg()[0], {name: list[float]() for name in READERS}
    with scratch_directory() as directory, running_redis(directory) as server:
        (directory / "celeriac.toml").write_text(_PLAN.format(url=server.url))
        (directory / "bench_streams.py").write_text(_TASKS)
        command = [sys.executable, "-m", "celeriac", "worker", "main"]
        with (
            running_processes([command], directory, child_environ({})),
            closing(celeriac.create_app(directory / "celeriac.toml")) as app,
        ):
            for name, reader in list(READERS.items()) * rounds:
                found = reader(app, server.url, app.send_task("write", (server.url, "XREAD" in name)).id)
                delays_s[name] += (asyncio.run(found) if asyncio.iscoroutine(found) else found)[WARM_UP:]
    deciles_ms = {
        name: [1000 * cut for cut in statistics.quantiles(found, n=10)] for name, found in delays_s.items()
    }
    print("| Reader | Median, ms | 90th percentile, ms |\n|---|---:|---:|")
    for name, deciles in deciles_ms.items():
        print(f"| {name} | {deciles[4]:.2f} | {deciles[8]:.2f} |")
    print(report.write_run("streams", {"load": load, "rounds": rounds, "deciles_ms": deciles_ms}))


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS)
