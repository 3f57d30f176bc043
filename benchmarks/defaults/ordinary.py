"""What one worker costs on Redis while it is idle, and while it runs ten tasks of 60 ms a second."""

import time

from redis import Redis

from benchmarks.defaults import systems
from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.single import SingleSender, running_pair
from benchmarks.harness.processes import cpu_time_s, process_tree
from support.request_counts import counting_redis_requests

SYSTEMS = tuple(
    system for system in systems.SYSTEMS if system.key in ("redis", "limit", "celery", "dramatiq")
)
WAIT_S, INTERVAL_S = 0.06, 0.1
WARM_UP_TASKS, TASKS = 10, 100
STARTED_AFTER_S, IDLE_S = 8.0, 20.0


def measure_ordinary_use(system: systems.DefaultConfigSystem, scale: float) -> dict[str, float]:
    """Return the cost of a task, and the cost of a minute in which a new worker has no task."""
    with (
        systems.prepared_system(system, SharedServers(), BENCH_WAIT_S=str(WAIT_S)) as setup,
        running_pair(system, setup) as sender,
        Redis.from_url(setup.environ["BENCH_REDIS_URL"]) as redis,
    ):
        time.sleep(STARTED_AFTER_S)
        idle = _measure_idle(sender.worker_pid, redis.get_connection_kwargs()["port"], IDLE_S * scale)

        def totals() -> dict[str, float]:
            return {
                "sender_ms": cpu_time_s([sender.pid]) * 1000,
                "worker_ms": cpu_time_s([sender.worker_pid]) * 1000,
                "commands": redis.info("stats")["total_commands_processed"],
            }

        run_steadily(sender, WARM_UP_TASKS)
        before, count = totals(), int(TASKS * scale)
        run_steadily(sender, count)
        return idle | {name: (total - before[name]) / count for name, total in totals().items()}


def _measure_idle(worker_pid: int, port: int, duration_s: float) -> dict[str, float]:
    before_s = cpu_time_s([worker_pid])
    with counting_redis_requests(port) as requests:
        time.sleep(duration_s)
    sockets = (each for process in process_tree([worker_pid]) for each in process.net_connections())
    return {
        "idle_ms": (cpu_time_s([worker_pid]) - before_s) * 60_000 / duration_s,
        "idle_requests": requests.total() * 60 / duration_s,
        "connections": len({each.laddr for each in sockets if each.raddr and each.raddr.port == port}),
    }


def run_steadily(sender: SingleSender, count: int) -> None:
    """Send tasks at the ordinary rate, and wait until they have run."""
    started = time.monotonic()
    for number in range(1, count + 1):
        sender.send("delay")
        time.sleep(max(started + number * INTERVAL_S - time.monotonic(), 0))
    sender.wait_for_runs()
