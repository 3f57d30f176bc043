"""Compares a send inside a Django transaction with Celery's `delay_on_commit`."""

import json
import subprocess
import sys
from functools import partial

import click

from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import DefaultConfigSystem, Figures, prepared_system
from benchmarks.publishing.command import comparison_options, run_comparison

_PLAN = '[celeriac]\nname = "site"\nbroker = "{broker}"\n\n[queues.default]\n'
_ON_REDIS = _PLAN.format(broker="${BENCH_REDIS_URL}")
#: The server of each system is the site's database.
SYSTEMS = (
    DefaultConfigSystem("celery", "Celery's `delay_on_commit` on Redis", server="postgresql"),
    DefaultConfigSystem("redis", "Celeriac on Redis", plan=_ON_REDIS, server="postgresql"),
    DefaultConfigSystem(
        "memory",
        "Celeriac on Redis, without the outbox's table",
        plan=_ON_REDIS,
        server="postgresql",
        variables={"BENCH_WITHOUT_OUTBOX": "1"},
    ),
    DefaultConfigSystem(
        "postgres",
        "Celeriac with the site's database as its broker",
        plan=_PLAN.format(broker="django://default"),
        server="postgresql",
    ),
)


def measure_sends(system: DefaultConfigSystem, servers: SharedServers) -> Figures:
    """Return the figures of `benchmarks.transactions.client`."""
    with prepared_system(system, servers) as (directory, environ, _):
        method = "delay" if system.plan else "delay_on_commit"
        command = [sys.executable, "-m", "benchmarks.transactions.client", method]
        return json.loads(subprocess.check_output(command, cwd=directory, env=environ))


@click.command(help=__doc__)
@comparison_options
def main(rounds: int, loaded: bool, publishes: bool) -> None:
    servers = SharedServers()
    measurers = {system.name: partial(measure_sends, system, servers) for system in SYSTEMS}
    run_comparison("transactions", measurers, servers, rounds=rounds, loaded=loaded, publishes=publishes)


if __name__ == "__main__":
    main()
