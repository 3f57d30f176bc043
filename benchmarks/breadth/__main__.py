"""Measures the cost of each feature on Redis and PostgreSQL, as a multiple of a plain task's."""

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import click

from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import DefaultConfigSystem, Figures, prepared_system, with_other_release
from benchmarks.harness.processes import log_tail, running_processes, wait_for_log
from benchmarks.publishing.command import comparison_options, run_comparison
from celeriac.security.encryption import new_key

_PLAN = Path(__file__).with_name("plan.toml").read_text()
SYSTEMS = (
    DefaultConfigSystem("redis", "Celeriac on Redis", plan=_PLAN),
    DefaultConfigSystem("postgres", "Celeriac on PostgreSQL", plan=_PLAN, server="postgresql"),
)


def measure_cases(
    system: DefaultConfigSystem, servers: SharedServers, cases: tuple[str, ...]
) -> dict[str, Figures]:
    """Return the figures of each case, by its heading."""
    python = [sys.executable, "-m"]
    with (
        prepared_system(system, servers, BENCH_KEYS=new_key()) as (directory, environ, server_pids),
        running_processes([[*python, "celeriac", "worker", "main"]], directory, environ) as (worker_pid,),
    ):
        wait_for_log(directory, " ready.")
        command = [*python, "benchmarks.breadth.client", str(worker_pid), str(server_pids[-1]), *cases]
        client = subprocess.run(command, cwd=directory, env=environ, stdout=subprocess.PIPE, check=False)
        if client.returncode:
            raise click.ClickException(f"{system.name} failed. Worker log:\n{log_tail(directory)}")
    return json.loads(client.stdout)


@click.command(help=__doc__)
@comparison_options
@click.option(
    "--beside",
    type=click.Path(exists=True, resolve_path=True, path_type=Path),
    metavar="SRC",
    help="Alternate with the release in this `src` directory.",
)
@click.argument("cases", nargs=-1)
def main(rounds: int, loaded: bool, publishes: bool, beside: Path | None, cases: tuple[str, ...]) -> None:
    if publishes and (beside or cases):
        raise click.UsageError("--publish needs a complete run: omit --beside and the cases")
    systems = []
    for system in SYSTEMS:
        systems.append(system)
        if beside is not None:
            systems.append(with_other_release(system, beside))
    # Only CPU time is measured, so nothing needs to wait for the disk.
    servers = SharedServers(fsync="off", shared_preload_libraries="pg_stat_statements")
    measurers = {system.name: partial(measure_cases, system, servers, cases) for system in systems}
    run_comparison("breadth", measurers, servers, rounds=rounds, loaded=loaded, publishes=publishes)


if __name__ == "__main__":
    main()
