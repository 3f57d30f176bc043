"""Times sending a large group with stock Celery and with Celeriac: `python -m benchmarks.tuned.groups`."""

import statistics
from pathlib import Path

from benchmarks.harness.processes import scratch_directory
from benchmarks.tuned.depths import system_under_test
from benchmarks.tuned.runner import BenchmarkRunner
from benchmarks.tuned.systems import STOCK, SystemUnderTest, environ_of
from servers.redis_server import running_redis

TASKS, ROUNDS = 10_000, 3


def measure_groups(directory: Path, rounds: int = ROUNDS) -> dict[str, float]:
    """Send a group with each system in turn, using a new process and Redis server, with results stored.

    No worker runs the tasks, because only the caller's wait is measured.

    Returns:
        `tasks`, the group's size, and the median durations `stock_s` and `ours_s`.
    """
    durations: dict[str, list[float]] = {"stock": [], "ours": []}
    for number in range(rounds):
        for label, system in (("stock", STOCK), ("ours", system_under_test())):
            run_directory = directory / f"{label}-{number}"
            run_directory.mkdir()
            durations[label].append(_time_group_send(system, run_directory))
    return {
        "tasks": TASKS,
        **{f"{label}_s": statistics.median(samples) for label, samples in durations.items()},
    }


def _time_group_send(system: SystemUnderTest, directory: Path) -> float:
    """Return the duration of the call in seconds."""
    (directory / "redis").mkdir()
    with running_redis(directory / "redis") as redis:
        runner = BenchmarkRunner(system, directory, environ_of(system, directory, redis, stored=True))
        sent = runner.send("as_group", TASKS)
    return float(sent["ended"] - sent["started"])


def main() -> None:
    """Print the time to send the group, compared with stock Celery."""
    with scratch_directory() as directory:
        durations = measure_groups(directory)
    celeriac_s, stock_s = durations["ours_s"], durations["stock_s"]
    print(
        f"Sending a group of {TASKS:,} tasks with results takes {celeriac_s:.2f} s. Stock Celery takes "
        f"{stock_s:.2f} s, or {stock_s / celeriac_s:.1f} times as long."
    )


if __name__ == "__main__":
    main()
