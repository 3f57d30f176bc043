"""Compares the PostgreSQL broker with procrastinate and pgqueuer on the same server, and with Celery on Redis."""

import os
import signal
import statistics
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import click

from benchmarks.__main__ import load_when_quiet
from benchmarks.harness import ticks
from benchmarks.harness.processes import cpu_time_s, scratch_directory, suspended
from benchmarks.postgres import systems
from benchmarks.publishing import report, tables
from benchmarks.publishing.publish import publish_results
from benchmarks.tuned.runner import BenchmarkRunner
from benchmarks.tuned.systems import STOCK, environ_of
from servers.postgres_server import PostgresServer
from servers.redis_server import running_redis

STOCK_NAME = "Celery on Redis, results stored"
WARM_UP_TASKS, SINGLE_SENDS = 200, 1_500
#: The latency samples per round.
IDLE_SAMPLES = 25
SHALLOW, DEEP = 10_000, 1_000_000
#: The share of the deep backlog whose drain is timed.
DEEP_SHARE = 0.2

Measurement = dict[str, Any]


@click.command()
@click.option("--rounds", default=1, show_default=True, type=click.IntRange(1), help="Medians are reported.")
@click.option(
    "--scale", default=1.0, type=click.FloatRange(0.01, 2), help="A multiplier for the task counts."
)
@click.option("--only", default="", metavar="TEXT", help="Measure the systems with this in their name.")
@click.option("--backlog", "has_backlog", is_flag=True, help="Also drain a backlog of a million tasks.")
@click.option("--loaded", is_flag=True, help="Measure even if the machine is busy.")
def main(rounds: int, scale: float, only: str, has_backlog: bool, loaded: bool) -> None:
    """Print Markdown tables. A complete run saves and publishes its measurements."""
    names = [entry.system.name for entry in systems.SYSTEMS] + [STOCK_NAME]
    selected = [name for name in names if only.lower() in name.lower()]
    if not selected:
        raise click.UsageError(f"--only matches none of: {'; '.join(names)}")
    load = load_when_quiet(loaded=loaded, load_now=lambda: os.getloadavg()[0])
    # Convert SIGTERM to SystemExit, so that an interrupted run stops its workers.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    measured: dict[str, list[Measurement]] = {name: [] for name in selected}
    with systems.running_server() as server:
        environment = systems.describe_environment(server, load)
        for number in range(1, rounds + 1):
            for name, measurements in measured.items():
                measurements.append(measure_system(name, server, scale))
                click.echo(f"Round {number}: {name} drains {measurements[-1]['drain']:,.0f}/s", err=True)
        backlog = measure_backlogs(server, scale) if has_backlog else {}
    click.echo(f"\n{tables.postgres_table(measured)}\n\n{ratios_table(measured, backlog)}\n")
    if not only and scale == 1:
        publish_results(report.write_run("postgres", {**environment, "rounds": measured, "backlog": backlog}))


def measure_system(name: str, server: PostgresServer, scale: float) -> Measurement:
    if name == STOCK_NAME:
        with scratch_directory() as directory, running_redis(directory) as redis:
            runner = BenchmarkRunner(STOCK, directory, environ_of(STOCK, directory, redis, stored=True))
            return _measure_drain_and_latency(runner, redis.pid, scale)
    [entry] = [entry for entry in systems.SYSTEMS if entry.system.name == name]
    with systems.open_runner(entry, server) as runner:
        return _measure_drain_and_latency(runner, server.pid, scale)


def _measure_drain_and_latency(runner: BenchmarkRunner, server_pid: int, scale: float) -> Measurement:
    """Measure the drain of a backlog, single sends to running workers, and the latency of idle workers."""
    with _warm_workers(runner) as workers:
        measurement = _measure_backlog_drain(runner, workers, server_pid, int(runner.system.tasks * scale))
        count = int(SINGLE_SENDS * scale)
        sent = runner.send("one_by_one", count)
        measurement["end_to_end"] = count / (runner.wait().last - sent["started"])
        measurement["sender_us"] = sent["processor_s"] / count * 1e6
        latencies = runner.send("one_by_one", max(int(IDLE_SAMPLES * scale), 5) + 1, what="idle")["latencies"]
        measurement["idle_ms"] = [latency_s * 1000 for latency_s in latencies]
    runner.check()
    return measurement


def measure_backlogs(server: PostgresServer, scale: float) -> Measurement:
    """Measure Celeriac's drain rate with a small backlog and with a large one, with results ignored."""
    with systems.open_runner(systems.IGNORED, server) as runner:
        with _warm_workers(runner) as workers:
            shallow = [_measure_backlog_drain(runner, workers, server.pid, SHALLOW) for _ in range(3)]
        runner.check()
        finished, depth = runner.sent, int(DEEP * scale)
        with ThreadPoolExecutor(2) as senders:
            list(senders.map(lambda _: runner.send("in_bulk", depth // 2), range(2)))
        with runner.workers(runner.system.workers) as workers:
            # The workers are new, so let them warm up first.
            first = runner.wait(finished + depth // 200)
            deep = _time_drain(runner, workers, server.pid, first, first.finished + int(depth * DEEP_SHARE))
        if ticks.count_distinct(runner.ticks) != ticks.read(runner.ticks).finished:
            raise RuntimeError("a task of the large backlog ran twice")
    return {"shallow": shallow, "deep": deep, "depth": depth}


@contextmanager
def _warm_workers(runner: BenchmarkRunner) -> Iterator[list[int]]:
    with runner.workers(runner.system.workers) as workers:
        # Send until both processes have run tasks. Each has its own file of completions.
        for _ in range(20):
            runner.send("one_by_one", WARM_UP_TASKS)
            runner.wait()
            if len(list(runner.ticks.iterdir())) >= 2:
                break
        else:
            raise RuntimeError(f"{runner.system.name}: only one worker process runs tasks")
        yield workers


def _measure_backlog_drain(
    runner: BenchmarkRunner, workers: Sequence[int], server_pid: int, count: int
) -> Measurement:
    """Suspend the workers while `count` tasks are sent, so that the drain includes no start-up."""
    finished = runner.sent
    with suspended(workers):
        runner.send("in_bulk", count)
    return _time_drain(runner, workers, server_pid, runner.wait(finished + 1), runner.sent)


def _time_drain(
    runner: BenchmarkRunner,
    workers: Sequence[int],
    server_pid: int,
    first: ticks.CompletionProgress,
    target: int,
) -> Measurement:
    worker_s, server_s = cpu_time_s(workers), systems.server_cpu_s(server_pid)
    last = runner.wait(target)
    count = last.finished - first.finished
    if not count:
        raise click.ClickException("the backlog drained too quickly to be timed.\n  fix: increase --scale")
    return {
        "drain": count / (last.last - first.last),
        "worker_us": (cpu_time_s(workers) - worker_s) / count * 1e6,
        "server_us": (systems.server_cpu_s(server_pid) - server_s) / count * 1e6,
    }


def ratios_table(measured: dict[str, list[Measurement]], backlog: Measurement) -> str:
    """Return the median of each round's ratio of Celeriac's rate to another system's."""
    stored, ignored = systems.STORED.system.name, systems.IGNORED.system.name
    comparisons = (
        ("drain", stored, systems.PROCRASTINATE.system.name),
        ("drain", ignored, systems.PGQUEUER.system.name),
        ("drain", ignored, systems.PGQUEUER_TUNED.system.name),
        ("end_to_end", stored, STOCK_NAME),
    )
    lines = ["| Rate | Of | Compared with | Ratio |", "|---|---|---|---:|"]
    for figure, ours, peer in comparisons:
        if ours in measured and peer in measured:
            pairs = zip(measured[ours], measured[peer], strict=True)
            ratio = statistics.median(own[figure] / other[figure] for own, other in pairs)
            lines.append(f"| {figure.replace('_', ' ').capitalize()} | {ours} | {peer} | {ratio:.2f}× |")
    if backlog:
        deep, shallow = (
            backlog["deep"]["drain"],
            statistics.median(each["drain"] for each in backlog["shallow"]),
        )
        lines.append(
            f"| Drain | The first {DEEP_SHARE:.0%} of a backlog of {backlog['depth']:,} ({deep:,.0f}/s) "
            f"| A backlog of {SHALLOW:,} ({shallow:,.0f}/s) | {deep / shallow:.2f}× |"
        )
    return "\n".join(lines)


if __name__ == "__main__":
    main()
