"""Compares the throughput under the limits that people use with that of stock Celery, which has no limit."""

from dataclasses import replace
from functools import partial

import click

from benchmarks.defaults import systems as defaults
from benchmarks.defaults.servers import SharedServers
from benchmarks.publishing.command import comparison_options, run_comparison

_TASK = '\n[tasks."benchmarks.defaults.apps.with_celery.process_order"]\n'
#: Each policy continues the plan, whose last table is the pool.
_POLICIES = {
    "with a limit for each customer": _TASK + 'key = "order.customer.id"\nconcurrency = 1\n',
    "with a limit of 2 on four slots": "concurrency = 4\n" + _TASK + "concurrency = 2\n",
}
_SHARES = {"redis": 0.3, "postgres": 0.1}


def list_systems() -> list[defaults.DefaultConfigSystem]:
    """Return stock Celery, and Celeriac on each server without a limit and with each policy."""
    systems = [defaults.STOCK]
    for system in defaults.SYSTEMS:
        if system.key not in _SHARES:
            continue
        systems.append(system)
        for label, policy in _POLICIES.items():
            name = f"{system.name}, {label}"
            systems.append(replace(system, name=name, plan=system.plan + policy, share=_SHARES[system.key]))
    return systems


@click.command(help=__doc__)
@comparison_options
def main(rounds: int, loaded: bool, publishes: bool) -> None:
    servers = SharedServers()
    measurers = {
        system.name: partial(defaults.measure_supported_workloads, system, servers, ["delay"], 1.0)
        for system in list_systems()
    }
    run_comparison("limits", measurers, servers, rounds=rounds, loaded=loaded, publishes=publishes)


if __name__ == "__main__":
    main()
