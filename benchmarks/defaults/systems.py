"""The systems in the comparison of defaults, and the measurement of one of them."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.servers.redis_server import free_port, running_redis

from benchmarks import ticks
from benchmarks.defaults.workloads import WORKLOADS
from benchmarks.processes import child_environ, log_tail, running_processes, scratch_directory

_APPS = "benchmarks.defaults.apps"
# The README's quick-start plan, without its [records] table.
PLAN = f"""\
[celeriac]
imports = ["{_APPS}.with_celery"]
{{broker}}

[queues.default]

[pools.web]
queues = ["default"]
"""
_REDIS_PLAN = PLAN.format(broker='broker = "${BENCH_REDIS_URL}"')
_HISTORY = '\n[records]\n\n[metrics]\naddress = "127.0.0.1:${BENCH_METRICS_PORT}"\n'

#: One workload's figures, which `WorkloadClient.measure` describes.
Figures = dict[str, float]


@dataclass(frozen=True)
class DefaultConfigSystem:
    """A task queue and the command that starts its workers.

    Attributes:
        key: The short name for `--only`.
        app: The module in `benchmarks.defaults.apps`.
        command: A program in the current environment, and its arguments.
        plan: The text of celeriac.toml. It is empty for other task queues.
        can_lose_tasks: Whether killing a worker can lose tasks with this configuration.
    """

    key: str
    name: str
    app: str
    command: tuple[str, ...]
    plan: str = ""
    can_lose_tasks: bool = False


STOCK = DefaultConfigSystem(
    "celery",
    "Stock Celery",
    "with_celery",
    ("celery", "-A", f"{_APPS}.with_celery", "worker", "--loglevel=INFO"),
    can_lose_tasks=True,
)
SYSTEMS = (
    DefaultConfigSystem("redis", "Celeriac on Redis", "with_celery", ("celeriac", "up"), _REDIS_PLAN),
    DefaultConfigSystem(
        "history",
        "Celeriac on Redis, with history and metrics",
        "with_celery",
        ("celeriac", "up"),
        _REDIS_PLAN + _HISTORY,
    ),
    DefaultConfigSystem(
        "sqlite", "Celeriac on SQLite", "with_celery", ("celeriac", "up"), PLAN.format(broker="")
    ),
    STOCK,
    DefaultConfigSystem("dramatiq", "dramatiq", "with_dramatiq", ("dramatiq", f"{_APPS}.with_dramatiq")),
    DefaultConfigSystem(
        "taskiq", "taskiq", "with_taskiq", ("taskiq", "worker", f"{_APPS}.with_taskiq:broker")
    ),
    DefaultConfigSystem(
        "huey",
        "huey",
        "with_huey",
        ("huey_consumer", f"{_APPS}.with_huey.huey", "-k", "process", "-w", "4"),
        can_lose_tasks=True,
    ),
)


def measure_supported_workloads(
    system: DefaultConfigSystem, workloads: Sequence[str] = tuple(WORKLOADS), scale: float = 1.0
) -> dict[str, Figures]:
    """Run the workloads that a system supports, and return the figures of each."""
    with running_system(system) as run_workload:
        return {name: figures for name in workloads if (figures := run_workload(name, scale)) is not None}


@contextmanager
def running_system(
    system: DefaultConfigSystem, **variables: str
) -> Iterator[Callable[[str, float], Figures | None]]:
    """Start a system with a new Redis server and directory, and with additional environment variables.

    Yields:
        A function that takes a workload's name and scale. It returns None if the system lacks the workload, and raises
        `RuntimeError` if a task is lost, a result is wrong, or Celeriac runs a task twice.
    """
    with scratch_directory() as directory, running_redis(directory) as redis:
        (directory / "ticks").mkdir()
        (directory / "attempts").write_bytes(bytes(ticks.NUMBERS))
        if system.plan:
            (directory / "celeriac.toml").write_text(system.plan)
        environ = child_environ(
            {
                "BENCH_REDIS_URL": redis.url,
                "BENCH_METRICS_PORT": str(free_port()),
                "BENCH_TICKS": str(directory / "ticks"),
                "BENCH_ATTEMPTS": str(directory / "attempts"),
                **variables,
            }
        )
        program, *arguments = system.command
        command = [str(Path(sys.executable).with_name(program)), *arguments]
        client_command = [sys.executable, "-m", "benchmarks.defaults.client", f"{_APPS}.{system.app}"]
        with (
            running_processes([command], directory, environ) as (worker_pid,),
            subprocess.Popen(
                [*client_command, str(worker_pid), str(redis.pid)],
                cwd=directory,
                env=environ,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            ) as client,
        ):

            def run_workload(name: str, scale: float) -> Figures | None:
                assert client.stdin is not None
                assert client.stdout is not None
                print(name, scale, file=client.stdin, flush=True)
                reply = client.stdout.readline()
                if not reply:
                    raise RuntimeError(f"{system.name} failed on {name}. Worker log:\n{log_tail(directory)}")
                figures: Figures | None = json.loads(reply)
                if system.plan and figures and figures["duplicates"]:
                    raise RuntimeError(
                        f"{system.name} ran a task of {name} twice although no process crashed"
                    )
                return figures

            yield run_workload
