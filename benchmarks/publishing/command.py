"""The options and the run of a benchmark that has one table and a command of its own."""

import os
from collections.abc import Callable

import click

from benchmarks.__main__ import Measurers, load_when_quiet, measure_rounds
from benchmarks.defaults.servers import SharedServers
from benchmarks.publishing import publish, report

_OPTIONS = (
    click.option(
        "--rounds", default=3, show_default=True, type=click.IntRange(1), help="Medians are reported."
    ),
    click.option("--loaded", is_flag=True, help="Measure even if the machine is busy."),
    click.option("--publish", "publishes", is_flag=True, help="Update the table in the documentation."),
)


def comparison_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that `run_comparison` takes to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def run_comparison(
    kind: str, measurers: Measurers, servers: SharedServers, *, rounds: int, loaded: bool, publishes: bool
) -> None:
    """Measure the systems in turn, print their table, and write the measurements to build/results/."""
    load = load_when_quiet(loaded=loaded, load_now=lambda: os.getloadavg()[0])
    with servers:
        measured = measure_rounds(measurers, rounds)
    click.echo(publish.KINDS[kind].format_table(measured))
    environment = report.describe_machine(load)
    environment["versions"] |= servers.versions
    path = report.write_run(kind, {**environment, "rounds": measured})
    if publishes:
        publish.publish_results(path)
