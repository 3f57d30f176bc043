"""The producer process. `python -m benchmarks.tuned.produce APP WHAT KIND COUNT BYTES FIRST` prints JSON."""

import importlib
import json
import os
import random
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.harness.ticks import read

# The pause lets the worker become idle. It is randomized to avoid synchronizing with the worker's polling.
PAUSE_S = (0.02, 0.10)
TASK_TIMEOUT_S = 10.0


def send_all_tasks(app: Any, how: str, kind: str, arguments: list[tuple[Any, ...]]) -> dict[str, float]:
    """Send all tasks with the app's function named `how`, and return the timestamps and CPU time.

    If BENCH_START is set, wait until that monotonic time, so that several producers start together.
    """
    app.connect()
    time.sleep(max(0.0, float(os.environ.get("BENCH_START", "0")) - time.monotonic()))
    sender = getattr(app, how)
    started, cpu_before_s = time.monotonic(), time.process_time()
    sender(kind, arguments)
    return {"started": started, "ended": time.monotonic(), "processor_s": time.process_time() - cpu_before_s}


def send_to_idle_worker(app: Any, kind: str, arguments: list[tuple[Any, ...]]) -> dict[str, list[float]]:
    """Send one task at a time to an idle worker.

    Returns:
        The seconds from each call until the task finished (`latencies`) and until it returned (`calls`).
    """
    app.connect()
    ticks = Path(os.environ["BENCH_TICKS"])
    generator = random.Random(1)
    latencies, calls = [], []
    for task_args in arguments:
        time.sleep(generator.uniform(*PAUSE_S))
        before = read(ticks).finished
        sent = time.monotonic()
        app.one_by_one(kind, [task_args])
        calls.append(time.monotonic() - sent)
        while (progress := read(ticks)).finished == before:
            if time.monotonic() - sent > TASK_TIMEOUT_S:
                raise TimeoutError(f"task {task_args[0]} did not run within {TASK_TIMEOUT_S:g}s")
            time.sleep(0.0005)
        latencies.append(progress.last - sent)
    # Discard the first sample, which includes connection setup.
    return {"latencies": latencies[1:], "calls": calls[1:]}


def main(module: str, what: str, kind: str, count: str, payload_bytes: str, first: str) -> None:
    """Send the requested tasks and print their timings as JSON."""
    app = importlib.import_module(module)
    numbers = range(int(first), int(first) + int(count))
    payload = ("x" * int(payload_bytes),) if int(payload_bytes) else ()
    arguments = [(number, *payload) for number in numbers]
    print(
        json.dumps(
            send_to_idle_worker(app, kind, arguments)
            if what == "idle"
            else send_all_tasks(app, what, kind, arguments)
        )
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
