"""Compares a map, chunks and a group of rate-limited calls, on Redis with default settings and two slots.

For each, it prints the achieved rate, the workers' CPU time for each call, and the longest wait of an unrelated task.

python -m benchmarks.features.maps [--items N] [--rate RATE]
"""

import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import click
from celery import chunks, group, xmap
from celery.canvas import Signature

from benchmarks.harness import ticks
from benchmarks.harness.processes import child_environ, cpu_time_s, running_processes, scratch_directory
from celeriac import create_app
from servers.redis_server import running_redis

_PLAN = """\
[celeriac]
name = "bench"
imports = ["bench_maps"]
broker = "{url}"

[queues.default]

[pools.main]
queues = ["default"]
concurrency = 2

[tasks."bench.item"]
rate = "{rate}"
"""
_TASKS = """\
from celery import shared_task
from benchmarks.harness.ticks import tick

@shared_task(name="bench.item")
def item(number):
    tick(number)
    return number

@shared_task(name="bench.other")
def other():
    pass
"""
_PROBE_EVERY_S = 1.0

FORMS: dict[str, Callable[[Signature, int], Any]] = {
    "group": lambda item, count: group([item.clone((number,)) for number in range(count)], app=item.app),
    "map": lambda item, count: xmap(item, list(range(count)), app=item.app),
    "10 chunks": lambda item, count: chunks(item, list(zip(range(count))), count // 10, app=item.app),
}


class Measurement(NamedTuple):
    calls_per_s: float
    worker_cpu_us: float
    longest_wait_s: float


def measure(form: str, count: int, rate: str) -> Measurement:
    """Send the calls in one form, and then an unrelated task every second until all have run."""
    with scratch_directory() as directory, running_redis(directory) as server:
        (directory / "ticks").mkdir()
        (directory / "celeriac.toml").write_text(_PLAN.format(url=server.url, rate=rate))
        (directory / "bench_maps.py").write_text(_TASKS)
        environ = child_environ({"BENCH_TICKS": str(directory / "ticks")})
        command = [sys.executable, "-m", "celeriac", "worker", "main"]
        with (
            create_app(directory / "celeriac.toml") as app,
            running_processes([command], directory, environ) as ids,
        ):
            app.send_task("bench.other").get(ticks.START_TIMEOUT_S)
            idle_cpu_s = cpu_time_s(ids)
            result = FORMS[form](app.signature("bench.item"), count).apply_async()
            waits_s = []
            while ticks.read(directory / "ticks").finished < count:
                sent_at = time.monotonic()
                app.send_task("bench.other").get()
                waits_s.append(time.monotonic() - sent_at)
                time.sleep(_PROBE_EVERY_S)
            cpu_s = cpu_time_s(ids) - idle_cpu_s
            result.get(ticks.STALL_TIMEOUT_S)
        progress = ticks.read(directory / "ticks")
        if progress.finished != count or ticks.count_distinct(directory / "ticks") != count:
            raise click.ClickException(f"{form}: {count} calls had {progress.finished} runs")
    return Measurement((count - 1) / (progress.last - progress.first), cpu_s / count * 1e6, max(waits_s))


@click.command()
@click.option("--items", default=10_000, show_default=True, type=click.IntRange(10))
@click.option("--rate", default="200/s", show_default=True)
def main(items: int, rate: str) -> None:
    """Print one row for each form."""
    click.echo("| Form | Calls a second | Against the group | Worker CPU µs | Longest wait of another task |")
    click.echo("|---|--:|--:|--:|--:|")
    baseline = None
    for form in FORMS:
        found = measure(form, items, rate)
        baseline = baseline or found
        ratio = found.calls_per_s / baseline.calls_per_s
        click.echo(
            f"| {form} | {found.calls_per_s:,.0f} | {ratio:.2f}× | {found.worker_cpu_us:,.0f} "
            f"| {found.longest_wait_s:.1f} s |"
        )


if __name__ == "__main__":
    main()
