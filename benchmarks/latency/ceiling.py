"""How many tasks a second can pass one concurrency limit, on each coordination store.

PYTHONPATH=. python -m benchmarks.latency.ceiling [ROUNDS]

Several processes make the store's requests for a task that has to wait: park, confirm the hand-off, acquire and
release. They publish and run nothing.
"""

import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta
from multiprocessing import get_context
from uuid import uuid4

from benchmarks.defaults.servers import SharedServers
from benchmarks.harness.latency_proxy import adding_latency
from benchmarks.harness.processes import scratch_directory
from benchmarks.latency import LIMIT, ROUND_TRIP_S
from celeriac.coordination import open_coordination
from celeriac.coordination.permits import ConcurrencyPermitRequest, ParkTaskRequest, PermitStore
from servers.redis_server import running_redis

ROUNDS = 3
_PROCESSES = 16
_WARM_UP_S = 2.0
_MEASURE_S = 3.0
_TTL = timedelta(minutes=1)
_MESSAGE = bytes(1000)


def pass_limit(permits: PermitStore) -> None:
    """Take one task through the limit."""
    request = ConcurrencyPermitRequest("bench/task/work", LIMIT, uuid4().hex, time.time_ns() // 1000)
    parked = permits.park_tasks([ParkTaskRequest(request, "bench/work", _MESSAGE)])
    permits.confirm_released_tasks_published([(handoff, _TTL) for handoff in parked.handoffs])
    permit, _ = permits.acquire(request, uuid4().hex, _TTL)
    if permit is None:
        raise RuntimeError("a task got no permit although the limit has room")
    permits.release(permit)


def count_tasks(url: str, start_at: float) -> int:
    """Return how many tasks this process finishes during the measurement."""
    count = 0
    with closing(open_coordination(url)) as store:
        while (now := time.time()) < start_at + _MEASURE_S:
            if now >= start_at:
                count += 1
            pass_limit(store.permits)
    return count


def measure_rate(url: str) -> float:
    """Return the tasks per second of all processes together."""
    # The forked processes find the tables created and the driver imported.
    with closing(open_coordination(url)) as store:
        pass_limit(store.permits)
    start_at = time.time() + _WARM_UP_S
    with ProcessPoolExecutor(_PROCESSES, get_context("fork")) as pool:
        counts = [pool.submit(count_tasks, url, start_at) for _ in range(_PROCESSES)]
    return sum(count.result() for count in counts) / _MEASURE_S


def main(rounds: int) -> None:
    """Print the median rate of each store."""
    with ExitStack() as stack:
        directory = stack.enter_context(scratch_directory())
        redis = stack.enter_context(running_redis(directory))
        postgres = stack.enter_context(stack.enter_context(SharedServers()).open_broker("postgresql"))
        urls = {
            "Redis": stack.enter_context(adding_latency(redis.url, ROUND_TRIP_S)),
            "PostgreSQL": stack.enter_context(adding_latency(postgres.url, ROUND_TRIP_S)),
            "SQLite": f"sqlite:///{directory}/coordination.db",
        }
        for name, url in urls.items():
            rate = statistics.median(measure_rate(url) for _ in range(rounds))
            print(f"{name}: {rate:,.0f} tasks a second", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS)
