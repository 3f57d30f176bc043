"""How long a small customer's call waits behind a large customer's backlog, with a fair limit and on stock Celery.

PYTHONPATH=. python -m benchmarks.features.fairness [BACKLOG]

Both systems have one worker with four prefork processes on Redis, and each task sleeps for 20 ms. The backlog is sent
before the worker starts. Once it is running, ten small customers send one call each, a tenth of a second apart.
"""

import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

from redis import Redis

from benchmarks.harness.processes import scratch_directory
from servers.redis_server import running_redis

BACKLOG, SLOTS, SMALL_CUSTOMERS = 10_000, 4, 10
_TIMEOUT_S = 900
_PLAN = f"""\
[celeriac]
name = "bench"
broker = "${{BENCH_REDIS}}"

[limits.imports]
concurrency = {SLOTS}
fair = true

[tasks."bench.load"]
limit = "imports"
key = "customer"
"""
_APPS = {
    "Stock Celery": 'import celery\napp = celery.Celery(broker=os.environ["BENCH_REDIS"])',
    "Celeriac, fair": 'import celeriac\napp = celeriac.create_app("celeriac.toml")',
}
_CODE = """\
import os, sys, time, redis
{create_app}
log = redis.Redis.from_url(os.environ["BENCH_REDIS"])

@app.task(name="bench.load", ignore_result=True)
def load(customer, sent_at):
    log.rpush("large" if customer == "large" else "small", time.time() - sent_at)
    time.sleep(0.02)

if __name__ == "__main__":
    for customer in sys.stdin.read().split():
        load.delay(customer, time.time())
        if customer != "large":
            time.sleep(0.1)
"""


def measure_waits(directory: Path, url: str, create_app: str, backlog: int) -> tuple[list[float], float]:
    """Return the small customers' waits in seconds, and the large one's tasks per second in the meantime."""
    (directory / "celeriac.toml").write_text(_PLAN)
    (directory / "bench.py").write_text(_CODE.format(create_app=create_app))
    options = {"cwd": directory, "env": {**os.environ, "BENCH_REDIS": url, "PYTHONDONTWRITEBYTECODE": "1"}}

    def send(customers: list[str]) -> None:
        subprocess.run(
            [sys.executable, "bench.py"], input=" ".join(customers), text=True, check=True, **options
        )

    def take_wait(customers: str) -> float:
        if (found := log.blpop([customers], _TIMEOUT_S)) is None:
            raise RuntimeError("the worker has not run a task in time")
        return float(found[1])

    send(["large"] * backlog)
    command = [
        sys.executable,
        "-m",
        "celery",
        "-q",
        "-A",
        "bench",
        "worker",
        "-P",
        "prefork",
        "-c",
        str(SLOTS),
    ]
    with Redis.from_url(url, socket_timeout=None) as log, subprocess.Popen(command, **options) as worker:
        try:
            take_wait("large")
            started = time.perf_counter()
            # The first call pays for the connection of the sender.
            send(["large", *(f"small-{number}" for number in range(SMALL_CUSTOMERS))])
            waits = [take_wait("small") for _ in range(SMALL_CUSTOMERS)]
            return waits, log.llen("large") / (time.perf_counter() - started)
        finally:
            worker.terminate()


def main(backlog: int) -> None:
    """Print one line for each system."""
    with scratch_directory() as scratch, running_redis(scratch) as redis:
        for number, (name, create_app) in enumerate(_APPS.items()):
            waits, rate = measure_waits(scratch, redis.database(number), create_app, backlog)
            print(
                f"{name}: behind {backlog:,} calls, a small customer waits {statistics.median(waits):.3f} s, "
                f"at most {max(waits):.3f} s. The large one runs {rate:.0f} tasks per second.",
                flush=True,
            )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else BACKLOG)
