"""The sending process: `python -m benchmarks.defaults.client APP WORKER_PID SERVER_PID...`.

For each input line of the form `WORKLOAD SCALE`, it runs that workload and prints a line of JSON with the figures, or
`null` if the app does not support the workload.
"""

import asyncio
import importlib
import inspect
import json
import multiprocessing
import os
import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from threading import Barrier
from types import ModuleType
from typing import Any, NamedTuple

from benchmarks.defaults.workloads import ALL_WORKLOADS, Workload
from benchmarks.harness import ticks
from benchmarks.harness.processes import cpu_time_s, suspended, wait_until_idle

WARM_UP_UNITS = 10
# Some systems poll for results, so the sequential workload is limited by time as well as by count.
SEQUENTIAL_LIMIT_S = 1.5
BARRIER_TIMEOUT_S = 120


class Sender(NamedTuple):
    """One of the processes that share a workload: its number, and the barrier at which they all meet."""

    number: int
    barrier: Barrier


class WorkloadClient:
    """Sends one process's share of a workload through an app, and verifies its results."""

    def __init__(self, app: ModuleType, worker_pid: int, server_pids: list[int], sender: Sender) -> None:
        self.app = app
        self.sender = sender
        self.worker_pid = worker_pid
        self.server_pids = server_pids
        self.ticks = Path(os.environ["BENCH_TICKS"])
        self.expected_runs = ticks.count_distinct(self.ticks)

    async def warm_up(self, workload: Workload) -> None:
        """Wait for the workers to start, and run a few units so that lazy imports are not measured."""
        if hasattr(self.app, "connect"):
            await self.app.connect()
        self.sender.barrier.wait()
        await self._send(
            workload, self._make_arguments(workload, 1 if workload.is_sequential else WARM_UP_UNITS)
        )
        ticks.wait_for(self.ticks, self.expected_runs)
        wait_until_idle([self.worker_pid])

    async def measure(self, workload: Workload, units: int) -> dict[str, float]:
        """Return the units and their rate, the CPU time per unit in µs, and the number of duplicate runs.

        `units` is this process's share. The figures cover all senders, except for the sender's CPU time.

        Raises:
            RuntimeError: If a result is wrong.
            TimeoutError: If a task does not run.
        """
        arguments = self._make_arguments(workload, units)
        finished_before, expected_before = ticks.read(self.ticks).finished, self.expected_runs
        worker_s, server_s = cpu_time_s([self.worker_pid]), cpu_time_s(self.server_pids)
        self.sender.barrier.wait()
        sender_s, started = time.process_time(), time.monotonic()
        with suspended([self.worker_pid]) if workload.is_backlog else nullcontext():
            outcomes = await self._send(workload, arguments)
            sender_s, returned = time.process_time() - sender_s, time.monotonic()
        started = returned if workload.is_backlog else started
        last_run = ticks.wait_for(self.ticks, self.expected_runs).last
        wait_until_idle([self.worker_pid])
        worker_s, server_s = (
            cpu_time_s([self.worker_pid]) - worker_s,
            cpu_time_s(self.server_pids) - server_s,
        )
        self.sender.barrier.wait()
        for argument, outcome in zip(arguments, outcomes, strict=False):
            result = outcome if workload.is_sequential else await _resolve(self.app.read_result(outcome))
            if result != (expected := workload.expected_result(argument)):
                raise RuntimeError(f"{workload.sender} returned {result!r} instead of {expected!r}")
        runs = ticks.read(self.ticks).finished - finished_before
        total = len(outcomes) * workload.processes
        return {
            "units": total,
            "rate": total / (max(last_run, returned) - started),
            "sender_us": sender_s / len(outcomes) * 1e6,
            "worker_us": worker_s / total * 1e6,
            "server_us": server_s / total * 1e6,
            "duplicates": runs - (self.expected_runs - expected_before),
        }

    def _make_arguments(self, workload: Workload, units: int) -> list[Any]:
        first = self.sender.number * units
        return [
            workload.make_argument(self.expected_runs + unit * workload.runs_per_unit)
            for unit in range(first, first + units)
        ]

    async def _send(self, workload: Workload, arguments: list[Any]) -> list[Any]:
        """Send one unit per argument. Return the handles, or the results if the workload is sequential."""
        send, outcomes = getattr(self.app, workload.sender), []
        deadline = time.monotonic() + SEQUENTIAL_LIMIT_S
        for argument in arguments:
            handle = await _resolve(send(argument))
            outcomes.append(
                await _resolve(self.app.read_result(handle)) if workload.is_sequential else handle
            )
            if workload.is_sequential and time.monotonic() > deadline:
                break
        self.expected_runs += len(outcomes) * workload.processes * workload.runs_per_unit
        return outcomes


async def _resolve(value: Any) -> Any:
    return await value if inspect.iscoroutine(value) else value


def _run_share(
    module: str, name: str, scale: float, worker_pid: int, server_pids: list[int], sender: Sender
) -> dict[str, float]:
    app, workload = importlib.import_module(module), ALL_WORKLOADS[name]
    client = WorkloadClient(app, worker_pid, server_pids, sender)

    async def run() -> dict[str, float]:
        await client.warm_up(workload)
        return await client.measure(workload, max(1, int(workload.units * scale / workload.processes)))

    if inspect.iscoroutinefunction(app.read_result):
        return asyncio.run(run())
    # A synchronous app never suspends, so it runs without an event loop, as it would in a script.
    try:
        run().send(None)
    except StopIteration as finished:
        return finished.value
    raise RuntimeError(f"{module} awaited something although its read_result is synchronous")


def _run_workload(
    module: str, name: str, scale: float, worker_pid: int, server_pids: list[int]
) -> dict[str, float]:
    # Use new processes, because the subscriptions that one workload leaves behind slow Celery's next `get()`.
    context, count = multiprocessing.get_context("fork"), ALL_WORKLOADS[name].processes
    with context.Manager() as manager, ProcessPoolExecutor(count, context) as pool:
        barrier = manager.Barrier(count, timeout=BARRIER_TIMEOUT_S)
        jobs = [
            pool.submit(_run_share, module, name, scale, worker_pid, server_pids, Sender(number, barrier))
            for number in range(count)
        ]
        shares = [job.result() for job in jobs]
    slowest = min(shares, key=lambda figures: figures["rate"])
    return slowest | {"sender_us": statistics.mean(figures["sender_us"] for figures in shares)}


def main(module: str, worker_pid: str, *server_pids: str) -> None:
    """Run the workloads that standard input requests."""
    app = importlib.import_module(module)
    for line in sys.stdin:
        name, scale = line.split()
        figures = None
        if hasattr(app, ALL_WORKLOADS[name].sender):
            figures = _run_workload(module, name, float(scale), int(worker_pid), list(map(int, server_pids)))
        print(json.dumps(figures), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
