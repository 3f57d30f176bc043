"""The sending process: `python -m benchmarks.events.client APP WORKER_PID SERVER_PID`.

It prints its figures as JSON.
"""

import importlib
import json
import os
import sys
import time
from pathlib import Path

import psutil

from benchmarks.events import WAITING
from benchmarks.harness import ticks
from benchmarks.harness.processes import cpu_time_s, process_tree, wait_until_idle

#: These tasks run first, so that imports and connections are not measured.
_WARM_UP = range(10)
_MEASURED = range(len(_WARM_UP), WAITING)


def main(module: str, worker_pid: str, server_pid: str) -> None:
    """Start the tasks, wait until all of them are waiting, and then report their events."""
    app = importlib.import_module(module)
    worker_pids = [int(worker_pid)]
    directory = Path(os.environ["BENCH_TICKS"])

    def read_cpu_time_s() -> float:
        # DBOS ends a thread with each workflow, whose time only the totals of its process include.
        worker_s = sum(_total_cpu_time_s(process) for process in process_tree(worker_pids))
        return time.process_time() + worker_s + cpu_time_s([int(server_pid)])

    for number in _WARM_UP:
        app.start(number)
    ticks.wait_for(directory, len(_WARM_UP))
    for number in _WARM_UP:
        app.report(number)
    ticks.wait_for(directory, 2 * len(_WARM_UP))

    cpu_before_s = read_cpu_time_s()
    for number in _MEASURED:
        app.start(number)
    ticks.wait_for(directory, len(_WARM_UP) + WAITING)
    wait_until_idle(worker_pids)
    threads = sum(process.num_threads() for process in process_tree(worker_pids))
    reported_at = time.monotonic()
    for number in _MEASURED:
        app.report(number)
    last_run_at = ticks.wait_for(directory, 2 * WAITING).last
    wait_until_idle(worker_pids)
    figures = {
        "rate": len(_MEASURED) / (last_run_at - reported_at),
        "ms": (read_cpu_time_s() - cpu_before_s) / len(_MEASURED) * 1000,
        "threads": threads,
    }
    print(json.dumps(figures))


def _total_cpu_time_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return times.user + times.system


if __name__ == "__main__":
    main(*sys.argv[1:])
