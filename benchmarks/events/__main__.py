"""Compares a wait for an event with DBOS's, on one PostgreSQL server."""

import json
import subprocess
import sys
from functools import partial

import click

from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import DefaultConfigSystem, Figures, installed_command, prepared_system
from benchmarks.harness.processes import running_processes, wait_for_log
from benchmarks.publishing.command import comparison_options, run_comparison

_APPS = "benchmarks.events"
_PLAN = f"""\
[celeriac]
app = "{_APPS}.with_celeriac:app"
broker = "${{BENCH_BROKER_URL}}"

[queues.default]

[pools.web]
queues = ["default"]
"""
SYSTEMS = (
    DefaultConfigSystem(
        "celeriac", "Celeriac", "with_celeriac", ("celeriac", "worker", "web"), _PLAN, server="postgresql"
    ),
    DefaultConfigSystem(
        "dbos", "DBOS", "with_dbos", ("python", "-m", f"{_APPS}.with_dbos"), server="postgresql"
    ),
)


def measure_waits(system: DefaultConfigSystem, servers: SharedServers) -> Figures:
    """Return the figures of `benchmarks.events.client`."""
    with (
        prepared_system(system, servers) as (directory, environ, server_pids),
        running_processes([installed_command(system.command)], directory, environ) as (worker_pid,),
    ):
        wait_for_log(directory, " ready.")
        arguments = [f"{_APPS}.{system.app}", str(worker_pid), str(server_pids[-1])]
        command = [sys.executable, "-m", f"{_APPS}.client", *arguments]
        return json.loads(subprocess.check_output(command, cwd=directory, env=environ))


@click.command(help=__doc__)
@comparison_options
def main(rounds: int, loaded: bool, publishes: bool) -> None:
    servers = SharedServers()
    measurers = {system.name: partial(measure_waits, system, servers) for system in SYSTEMS}
    run_comparison("events", measurers, servers, rounds=rounds, loaded=loaded, publishes=publishes)


if __name__ == "__main__":
    main()
