"""The CPU time of a task in this release, compared with another one.

PYTHONPATH=. python -m benchmarks.work.releases OTHER [ROUNDS] [--limit]

OTHER is the other release's Python, or its `src` directory. With --limit, the task has a concurrency limit.

Each release has a sender and a worker on one Redis server. They take turns, so that changes in the machine's speed
affect both. In each turn the sender fills the queue, and then the worker drains it.
"""

import argparse
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import psutil

from servers.redis_server import running_redis

ROUNDS = 15
#: The prefetch and the number of tasks in one turn, by executor.
_EXECUTORS = {"solo": (100, 1000), "prefork": (100, 500), "processes": (100, 1000)}
_TIMEOUT_S = 300
_PLAN = """\
[celeriac]
name = "bench"
imports = ["bench_tasks"]
broker = "{broker}"

[queues.default]

[pools.main]
queues = ["default"]
executor = "{executor}"
concurrency = 1
prefetch = {prefetch}

"""
#: The gate is under the same limit, so that it ends the turn.
_LIMIT = """\
[limits.shared]
concurrency = 8

[tasks."bench.*"]
limit = "shared"
"""
_TASKS = """\
import socket
from celery import shared_task

@shared_task(name="bench.add")
def add(x, y):
    return x + y

@shared_task(name="bench.gate")
def gate(port):
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.recv(1)
"""
_SENDER = """\
import sys
import celeriac

app = celeriac.create_app("celeriac.toml")
from bench_tasks import add, gate

for line in sys.stdin:
    name, number = line.split()
    if name == "gate":
        gate.delay(int(number))
    else:
        for x in range(int(number)):
            add.delay(x, 1)
    print(flush=True)
"""


class TaskCost(NamedTuple):
    """The CPU time of the sender, the worker and Redis together, and the elapsed time, in µs per task."""

    cpu_us: float
    wall_us: float


class ReleaseUnderTest:
    """The sender and the worker of one release."""

    def __init__(
        self, stack: ExitStack, release: str, broker: str, executor: str, server_pid: int, policies: str
    ) -> None:
        prefetch, self._count = _EXECUTORS[executor]
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        plan = _PLAN.format(broker=broker, executor=executor, prefetch=prefetch)
        (directory / "celeriac.toml").write_text(plan + policies)
        (directory / "bench_tasks.py").write_text(_TASKS)
        self._gate = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._gate.settimeout(_TIMEOUT_S)
        python, environ = release, {**os.environ, "CELERY_LOGLEVEL": "WARNING"}
        if Path(release).is_dir():
            python, environ["PYTHONPATH"] = sys.executable, str(Path(release).resolve())
        worker = [python, "-m", "celeriac", "worker", "main"]
        self._worker = stack.enter_context(subprocess.Popen(worker, cwd=directory, env=environ))
        stack.callback(self._worker.terminate)
        self._server_pid = server_pid
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._sender = stack.enter_context(
            subprocess.Popen(
                [python, "-c", _SENDER], cwd=directory, env=environ, text=True, bufsize=1, **pipes
            )
        )

    def take_turn(self) -> TaskCost:
        """Send and run one turn's tasks. A gate task occupies the worker's only slot until all have been sent."""
        port = self._gate.getsockname()[1]
        self._send("gate", port)
        with self._gate.accept()[0]:
            processes = [
                psutil.Process(pid) for pid in (self._server_pid, self._sender.pid, self._worker.pid)
            ]
            processes += processes[-1].children(recursive=True)
            cpu_before_s, started = _cpu_s(processes), time.perf_counter()
            self._send("add", self._count)
            self._send("gate", port)
        with self._gate.accept()[0]:
            cpu_s, wall_s = _cpu_s(processes) - cpu_before_s, time.perf_counter() - started
        return TaskCost(cpu_s / self._count * 1e6, wall_s / self._count * 1e6)

    def _send(self, name: str, number: int) -> None:
        print(name, number, file=self._sender.stdin)
        if not self._sender.stdout.readline():
            raise RuntimeError("the sender has exited")


def _cpu_s(processes: list[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def compare_release_costs(other_release: str, executor: str, rounds: int, policies: str = "") -> str:
    """Return the median costs of both releases, and the median of each round's ratio."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        server = stack.enter_context(running_redis(directory))
        (server_process,) = psutil.Process().children()
        ours = ReleaseUnderTest(
            stack, sys.executable, server.database(1), executor, server_process.pid, policies
        )
        other = ReleaseUnderTest(
            stack, other_release, server.database(2), executor, server_process.pid, policies
        )
        costs: dict[ReleaseUnderTest, list[TaskCost]] = {ours: [], other: []}
        for number in range(rounds + 1):
            for release in (ours, other) if number % 2 else (other, ours):
                costs[release].append(release.take_turn())
    figures = []
    for index, name in enumerate(("CPU", "elapsed")):
        # The first round warms up.
        new, old = ([cost[index] for cost in costs[release][1:]] for release in (ours, other))
        ratio = statistics.median(mine / theirs for mine, theirs in zip(new, old, strict=True))
        figures.append(
            f"{name} {statistics.median(new):.0f} µs against {statistics.median(old):.0f} µs ({ratio - 1:+.1%})"
        )
    return f"{executor}: {', '.join(figures)}"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other")
    parser.add_argument("rounds", type=int, nargs="?", default=ROUNDS)
    parser.add_argument("--limit", action="store_const", const=_LIMIT, default="")
    arguments = parser.parse_args()
    for name in _EXECUTORS:
        print(compare_release_costs(arguments.other, name, arguments.rounds, arguments.limit), flush=True)
