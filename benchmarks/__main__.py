"""`make bench`: compare Celeriac with other task queues, in ordinary use and at full load."""

import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click

from benchmarks.defaults import ordinary
from benchmarks.defaults import systems as defaults
from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.workloads import ALL_WORKLOADS, WORKLOADS
from benchmarks.latency import systems as latency
from benchmarks.publishing import publish, report, tables
from benchmarks.publishing.publish import IDLE_LOAD_PER_CORE
from benchmarks.tuned import measures
from benchmarks.tuned import systems as tuned

# The timeout and polling interval for becoming idle. A load of 8 falls to 0.5 within three minutes.
IDLE_TIMEOUT_S, POLL_INTERVAL_S = 300, 5
QUICK_SCALE = 0.25

#: Maps a system's name to the function that measures it once.
Measurers = dict[str, Callable[[], dict[str, Any]]]
#: With fewer rounds, a published ratio can change by a third although the code is the same.
_MIN_PUBLISHED_ROUNDS = 5


@click.command()
@click.option("--table", type=click.Choice(list(tables.BY_KIND)), help="Measure only this table.")
@click.option("--rounds", default=1, show_default=True, type=click.IntRange(1), help="Medians are reported.")
@click.option("--publish", "publishes", is_flag=True, help="Update the tables in README.md and docs/.")
@click.option("--quick", is_flag=True, help="Send a quarter of the tasks.")
@click.option(
    "--only",
    multiple=True,
    metavar="TEXT",
    help="Measure the systems with this key, or with this in their name.",
)
@click.option(
    "--workload",
    "workloads",
    multiple=True,
    type=click.Choice(list(ALL_WORKLOADS)),
    help="Run only these default workloads.",
)
@click.option("--stored/--ignored", default=True, help="Whether the tuned systems store results.")
@click.option(
    "--rabbitmq-latency",
    "latency_ms",
    default=0,
    type=click.IntRange(0),
    help="Milliseconds to add to each round trip.",
)
@click.option(
    "--beside",
    type=click.Path(resolve_path=True, path_type=Path),
    metavar="SRC",
    help="Also run the default workloads on the release in this `src` directory.",
)
@click.option("--loaded", is_flag=True, help="Measure even if the machine is busy.")
def main(
    *,
    table: str | None,
    rounds: int,
    publishes: bool,
    quick: bool,
    only: tuple[str, ...],
    workloads: tuple[str, ...],
    stored: bool,
    latency_ms: int,
    beside: Path | None,
    loaded: bool,
) -> None:
    """Measure Celeriac and its peers. A complete run writes its measurements to build/results/."""
    is_complete = stored and not (quick or only or workloads or latency_ms or beside)
    if publishes and not is_complete:
        raise click.UsageError(
            "--publish needs a complete run: omit --quick, --only, --workload, --ignored, --beside and "
            "--rabbitmq-latency"
        )
    # Python would ignore the directory, and import this release.
    if beside is not None and not (beside / "celeriac").is_dir():
        raise click.UsageError(f"{beside} does not contain the package celeriac")
    if publishes and rounds < _MIN_PUBLISHED_ROUNDS:
        raise click.UsageError(f"--publish needs --rounds {_MIN_PUBLISHED_ROUNDS} or more")
    scale = QUICK_SCALE if quick else 1.0
    servers = SharedServers()
    servers.rabbitmq_latency_s = latency_ms / 1000
    # Servers stop after their table, and cannot start again.
    distant_servers = SharedServers()
    selected = {
        "ordinary": _select_ordinary(only, scale) if stored and not workloads else {},
        "defaults": _select_defaults(servers, only, workloads or tuple(WORKLOADS), scale, beside)
        if stored
        else {},
        "latency": _select_latency(distant_servers, only, scale) if stored and not workloads else {},
        "tuned": {} if workloads else _select_tuned(only, scale, stored=stored),
    }
    selected = {
        kind: measurers for kind, measurers in selected.items() if measurers and table in (None, kind)
    }
    if not selected:
        keys = ", ".join(system.key for system in defaults.SYSTEMS)
        names = "; ".join(system.name for system in tuned.SYSTEMS)
        raise click.UsageError(f"the options select no system.\n  defaults: {keys}\n  tuned: {names}")
    load = load_when_quiet(loaded=loaded, load_now=lambda: os.getloadavg()[0])
    # Convert SIGTERM to SystemExit, so that an interrupted run stops its workers.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    for kind, measurers in selected.items():
        with servers, distant_servers:
            measured = measure_rounds(measurers, rounds)
        if kind == "defaults":
            click.echo(f"\n{tables.cpu_table(measured)}")
            click.echo(f"\n{tables.cpu_ratio_table(measured)}")
        click.echo(f"\n{tables.BY_KIND[kind](measured)}\n")
        if is_complete:
            environment = report.describe_machine(load)
            environment["versions"] |= servers.versions | distant_servers.versions
            path = report.write_run(kind, {**environment, "rounds": measured})
            click.echo(f"Wrote {path}")
            if publishes:
                publish.publish_results(path)


def _select_defaults(
    servers: SharedServers,
    only: tuple[str, ...],
    workloads: tuple[str, ...],
    scale: float,
    beside: Path | None,
) -> Measurers:
    systems = []
    for system in defaults.SYSTEMS:
        if _is_selected(system, only):
            systems.append(system)
            if beside is not None and system.plan:
                systems.append(defaults.with_other_release(system, beside))
    return {
        system.name: partial(defaults.measure_supported_workloads, system, servers, workloads, scale)
        for system in systems
    }


def _select_ordinary(only: tuple[str, ...], scale: float) -> Measurers:
    return {
        system.name: partial(ordinary.measure_ordinary_use, system, scale)
        for system in ordinary.SYSTEMS
        if _is_selected(system, only)
    }


def _select_latency(servers: SharedServers, only: tuple[str, ...], scale: float) -> Measurers:
    return {
        system.name: partial(latency.measure_with_latency, system, servers, scale)
        for system in latency.SYSTEMS
        if _is_selected(system, only)
    }


def _is_selected(system: defaults.DefaultConfigSystem, only: tuple[str, ...]) -> bool:
    keys = {each.key for each in defaults.SYSTEMS}
    return not only or system.key in only or _matches(system.name, tuple(set(only) - keys))


def _select_tuned(only: tuple[str, ...], scale: float, *, stored: bool) -> Measurers:
    systems = [system for system in tuned.SYSTEMS if _matches(system.name, only)] if only else tuned.PUBLISHED
    return {
        system.name: partial(measures.measure_system_once, system, scale, stored=stored) for system in systems
    }


def _matches(name: str, texts: tuple[str, ...]) -> bool:
    return any(text.lower() in name.lower() for text in texts)


def measure_rounds(measurers: Measurers, rounds: int) -> tables.Rounds:
    """Measure every system once per round, so that a temporary slowdown affects all of them.

    If a peer fails, its measurement for that round is empty. If Celeriac fails, the error is raised.
    """
    measured: tables.Rounds = {name: [] for name in measurers}
    for number in range(1, rounds + 1):
        for name, measure in measurers.items():
            started = time.monotonic()
            try:
                measured[name].append(measure())
            except (TimeoutError, RuntimeError) as error:
                if name.startswith("Celeriac"):
                    raise
                measured[name].append({})
                click.echo(f"Round {number}: {name} failed: {error}", err=True)
            else:
                click.echo(f"Round {number}: {name} ({time.monotonic() - started:.0f} s)", err=True)
    return measured


def load_when_quiet(
    *, loaded: bool, load_now: Callable[[], float], pause: Callable[[float], None] = time.sleep
) -> float:
    """Wait until the machine is idle, unless `loaded` is set, and return its load average.

    The load average stays high for a while after the peers have been installed.

    Raises:
        click.ClickException: If the machine is still busy after `IDLE_TIMEOUT_S`.
    """
    cores = len(os.sched_getaffinity(0))
    load = load_now()
    if loaded and load > IDLE_LOAD_PER_CORE * cores:
        click.echo(f"warning: load {load:.1f} on {cores} cores: the rates are unreliable", err=True)
    if loaded or load <= IDLE_LOAD_PER_CORE * cores:
        return load
    click.echo(
        f"waiting up to {IDLE_TIMEOUT_S // 60} minutes for the load to fall from {load:.1f} to "
        f"{IDLE_LOAD_PER_CORE * cores:.1f}; --loaded measures now",
        err=True,
    )
    for _ in range(IDLE_TIMEOUT_S // POLL_INTERVAL_S):
        pause(POLL_INTERVAL_S)
        load = load_now()
        if load <= IDLE_LOAD_PER_CORE * cores:
            return load
    raise click.ClickException(
        f"the machine is busy: load {load:.1f} on {cores} cores.\n"
        "  fix: stop the other processes, or pass --loaded and compare only CPU times"
    )


if __name__ == "__main__":
    main()
