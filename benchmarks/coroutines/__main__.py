"""Compares the rate, CPU time and memory of a worker that runs 500 `async def` tasks at once."""

import subprocess
import sys
from functools import partial

import click

from benchmarks.coroutines import AT_ONCE
from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import DefaultConfigSystem, Figures, installed_command, prepared_system
from benchmarks.harness import ticks
from benchmarks.harness.processes import cpu_time_s, memory_mb, running_processes
from benchmarks.publishing.command import comparison_options, run_comparison

TASKS = 10 * AT_ONCE
_APPS = "benchmarks.coroutines"
_PLAN = f"""\
[celeriac]
app = "{_APPS}.with_celeriac:app"
broker = "${{BENCH_BROKER_URL}}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "asyncio"
concurrency = {AT_ONCE}
"""
SYSTEMS = (
    DefaultConfigSystem("celeriac", "Celeriac", "with_celeriac", ("celeriac", "worker", "web"), plan=_PLAN),
    DefaultConfigSystem(
        "taskiq",
        "taskiq",
        "with_taskiq",
        ("taskiq", "worker", f"{_APPS}.with_taskiq:broker", "--workers=1", f"--max-async-tasks={AT_ONCE}"),
    ),
    DefaultConfigSystem(
        "dramatiq",
        "dramatiq",
        "with_dramatiq",
        ("dramatiq", f"{_APPS}.with_dramatiq", "--processes=1", f"--threads={AT_ONCE}"),
    ),
)


def drain_backlog(system: DefaultConfigSystem, servers: SharedServers) -> Figures:
    """Return the figures of a backlog. The first and the last tasks are not timed, because slots are then free."""
    with prepared_system(system, servers) as (directory, environ, _):
        send = f"from {_APPS}.{system.app} import send; send(range({TASKS}))"
        subprocess.run([sys.executable, "-c", send], cwd=directory, env=environ, check=True)
        with running_processes([installed_command(system.command)], directory, environ) as worker_pids:
            start = ticks.wait_for(directory / "ticks", AT_ONCE)
            cpu_before_s = cpu_time_s(worker_pids)
            end = ticks.wait_for(directory / "ticks", TASKS - AT_ONCE)
            cpu_s = cpu_time_s(worker_pids) - cpu_before_s
            megabytes = memory_mb(worker_pids)
            ticks.wait_for(directory / "ticks", TASKS)
    finished = end.finished - start.finished
    return {"rate": finished / (end.last - start.last), "worker_us": cpu_s / finished * 1e6, "mb": megabytes}


@click.command(help=__doc__)
@comparison_options
def main(rounds: int, loaded: bool, publishes: bool) -> None:
    servers = SharedServers()
    measurers = {system.name: partial(drain_backlog, system, servers) for system in SYSTEMS}
    run_comparison("coroutines", measurers, servers, rounds=rounds, loaded=loaded, publishes=publishes)


if __name__ == "__main__":
    main()
