"""Measures throughput and table sizes under steady load, with and without a transaction that blocks vacuum.

Two servers are loaded at the same time, so that other work on the machine slows both alike. Each has one sender and
one `solo` worker, with results ignored.
"""

import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click
import psycopg

from benchmarks.harness import ticks
from benchmarks.harness.processes import cpu_time_s
from benchmarks.postgres import systems
from benchmarks.publishing import report
from servers.postgres_server import PostgresServer

_SIZE = """
SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relnamespace = 'celeriac'::regnamespace AND relkind = 'r'
"""
_SNAPSHOTS = """
SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction' AND backend_xmin IS NOT NULL
    AND xact_start <= clock_timestamp() - %s * interval '1 second'
"""


@dataclass(frozen=True)
class ServerSample:
    """Cumulative figures of one server. The CPU time is that of the server, the worker and the sender."""

    finished: int
    cpu_s: float
    size_mb: float


@dataclass(frozen=True)
class LoadedServer:
    server: PostgresServer
    url: str
    ticks: Path
    process_ids: Sequence[int]

    def query(self, statement: str, *parameters: object) -> Any:
        with psycopg.connect(self.url) as connection:
            [(value,)] = connection.execute(statement, parameters)
        return value

    def sample(self) -> ServerSample:
        cpu_s = systems.server_cpu_s(self.server.pid) + cpu_time_s(self.process_ids)
        return ServerSample(ticks.read(self.ticks).finished, cpu_s, int(self.query(_SIZE)) / 1e6)


@contextmanager
def loaded_server() -> Iterator[LoadedServer]:
    commands = [systems.celeriac_worker("solo"), (sys.executable, "-m", "benchmarks.postgres.feed")]
    with (
        systems.running_server() as server,
        systems.open_runner(systems.IGNORED, server) as runner,
        runner.workers(commands) as process_ids,
    ):
        runner.wait(1)
        yield LoadedServer(server, runner.environ["BENCH_POSTGRES"], runner.ticks, process_ids)


@click.command()
@click.option(
    "--minutes", default=10.0, show_default=True, type=click.FloatRange(0.1), help="The duration of the load."
)
def main(minutes: float) -> None:
    """Print a Markdown table. A run of ten minutes or more writes its measurements to build/results/."""
    # Convert SIGTERM to SystemExit, so that an interrupted run stops its workers.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    load, interval_s = os.getloadavg()[0], minutes * 60 / 10
    with ExitStack() as stack:
        control, blocked = stack.enter_context(loaded_server()), stack.enter_context(loaded_server())
        environment = systems.describe_environment(control.server, load)
        snapshot = stack.enter_context(psycopg.connect(blocked.url))
        snapshot.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        snapshot.execute("SELECT 1")
        click.echo(
            "| Minutes | Tasks/s | With a snapshot | Ratio | CPU µs per task | With a snapshot "
            "| Tables, MB | With a snapshot |\n|---|" + "---:|" * 7
        )
        samples, started = [(control.sample(), blocked.sample())], time.monotonic()
        for number in range(1, 11):
            time.sleep(max(started + number * interval_s - time.monotonic(), 0))
            samples.append((control.sample(), blocked.sample()))
            click.echo(_format_table_row(f"{number * interval_s / 60:g}", *samples[-2:], interval_s))
        click.echo(_format_table_row("All", samples[0], samples[-1], minutes * 60))
        if (control.query(_SNAPSHOTS, minutes * 60), blocked.query(_SNAPSHOTS, minutes * 60)) != (0, 1):
            raise RuntimeError("the snapshot did not stay open on exactly one server")
    if minutes >= 10:
        series = [{"control": asdict(without), "snapshot": asdict(beside)} for without, beside in samples]
        path = report.write_run(
            "postgres-snapshot", {**environment, "interval_s": interval_s, "samples": series}
        )
        click.echo(f"\nWrote {path}")


def _format_table_row(
    label: str, earlier: Sequence[ServerSample], later: Sequence[ServerSample], duration_s: float
) -> str:
    counts = [end.finished - start.finished for start, end in zip(earlier, later, strict=True)]
    if not all(counts):
        raise RuntimeError(f"a worker finished no task in {duration_s:g} s")
    costs_us = [
        (end.cpu_s - start.cpu_s) / count * 1e6
        for start, end, count in zip(earlier, later, counts, strict=True)
    ]
    cells = (
        *(f"{count / duration_s:,.0f}" for count in counts),
        f"{counts[1] / counts[0]:.0%}",
        *(f"{cost_us:,.0f}" for cost_us in costs_us),
        *(f"{sample.size_mb:,.0f}" for sample in later),
    )
    return f"| {label} | {' | '.join(cells)} |"


if __name__ == "__main__":
    main()
