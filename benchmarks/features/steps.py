"""Compares durable steps per second with DBOS, on one PostgreSQL server with fsync on.

Each system has one process, which runs workflows of 100 empty steps, first one at a time and then on eight threads.
Celeriac's tasks come from its broker and store a result. DBOS's workflows are called directly, without a queue.

python -m benchmarks.features.steps [--rounds N]
"""

import os
import sys
from pathlib import Path

import click

from benchmarks.__main__ import load_when_quiet
from benchmarks.harness import ticks
from benchmarks.harness.processes import child_environ, log_tail, running_processes, scratch_directory
from benchmarks.postgres.systems import describe_environment, running_server
from benchmarks.publishing import report, tables
from benchmarks.publishing.publish import publish_results
from celeriac import create_app
from servers.postgres_server import PostgresServer

ROUNDS, STEPS = 3, 100
#: The number of workflows for each number of threads.
WORKFLOWS = {1: 16, 8: 24}

_PLAN = """\
[celeriac]
name = "bench"
imports = ["bench_steps"]
broker = "{url}"

[queues.default]

[pools.main]
queues = ["default"]
executor = "threads"
concurrency = {threads}
"""
_CELERIAC = f"""\
import celeriac
from celery import shared_task
from benchmarks.harness.ticks import tick

def work(number):
    tick(number)
    return number

@shared_task(name="bench.workflow")
def workflow(index):
    for number in range(index * {STEPS}, (index + 1) * {STEPS}):
        celeriac.step(f"step-{{number}}", work, number)
"""
_DBOS = f"""\
import sys
from concurrent.futures import ThreadPoolExecutor
from dbos import DBOS
from benchmarks.harness.ticks import tick

url, threads, workflows = sys.argv[1:]
DBOS(config={{"name": "bench", "system_database_url": url, "log_level": "WARNING"}})

@DBOS.step()
def work(number):
    tick(number)
    return number

@DBOS.workflow()
def workflow(index):
    for number in range(index * {STEPS}, (index + 1) * {STEPS}):
        work(number)

DBOS.launch()
with ThreadPoolExecutor(int(threads)) as pool:
    list(pool.map(workflow, range(int(workflows))))
DBOS.destroy()
"""


def _prepare_celeriac(directory: Path, url: str, threads: int) -> list[str]:
    (directory / "celeriac.toml").write_text(_PLAN.format(url=url, threads=threads))
    (directory / "bench_steps.py").write_text(_CELERIAC)
    with create_app(directory / "celeriac.toml") as app:
        for index in range(WORKFLOWS[threads]):
            app.send_task("bench.workflow", (index,))
    return [sys.executable, "-m", "celeriac", "worker", "main"]


def _prepare_dbos(directory: Path, url: str, threads: int) -> list[str]:
    (directory / "bench_steps.py").write_text(_DBOS)
    return [sys.executable, "bench_steps.py", url, str(threads), str(WORKFLOWS[threads])]


SYSTEMS = {"Celeriac": _prepare_celeriac, "DBOS": _prepare_dbos}


def measure_steps_per_s(system: str, server: PostgresServer, threads: int) -> float:
    """Return the rate between the first step and the last, on a new database."""
    with scratch_directory() as directory:
        (directory / "ticks").mkdir()
        command = SYSTEMS[system](directory, server.new_database(), threads)
        environ = child_environ({"BENCH_TICKS": str(directory / "ticks"), "CELERY_LOGLEVEL": "WARNING"})
        total = WORKFLOWS[threads] * STEPS
        with running_processes([command], directory, environ):
            try:
                progress = ticks.wait_for(directory / "ticks", total)
            except TimeoutError as error:
                raise TimeoutError(f"{system}: {error}\n{log_tail(directory)}") from None
    return (total - 1) / (progress.last - progress.first)


@click.command()
@click.option(
    "--rounds", default=ROUNDS, show_default=True, type=click.IntRange(1), help="Medians are reported."
)
@click.option("--loaded", is_flag=True, help="Measure even if the machine is busy.")
def main(rounds: int, loaded: bool) -> None:
    """Print a table of medians, and save and publish the measurements."""
    load = load_when_quiet(loaded=loaded, load_now=lambda: os.getloadavg()[0])
    measured: tables.Rounds = {name: [{} for _ in range(rounds)] for name in SYSTEMS}
    with running_server() as server:
        environment = describe_environment(server, load)
        for number in range(rounds):
            for threads in WORKFLOWS:
                column = f"{threads} threads" if threads > 1 else "1 thread"
                # Alternate the order, so that neither system always runs after the other's writes.
                for name in sorted(SYSTEMS, reverse=bool(number % 2)):
                    measured[name][number][column] = measure_steps_per_s(name, server, threads)
    click.echo(tables.steps_table(measured))
    publish_results(
        report.write_run("steps", {**environment, "steps_per_workflow": STEPS, "rounds": measured})
    )


if __name__ == "__main__":
    main()
