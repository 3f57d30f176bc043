"""What the console's pages cost at a million runs: `python -m benchmarks.features.console`."""

import os
import random
import re
import secrets
import statistics
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from operator import itemgetter
from pathlib import Path

import click
import msgspec
import psutil
from sqlalchemy import Connection, String, Table, cast, literal, select, text, true

from applications.console import letter
from benchmarks.tuned.systems import PROGRAMS
from celeriac import send_many
from celeriac.app import create_app
from celeriac.connections.sql import open_connection, open_engine
from celeriac.plan import read_plan
from celeriac.records import DeadLetterStore, Description, LetterFilter, Run, RunEvent, RunStore
from celeriac.records.schema import letters as letters_table
from celeriac.records.schema import runs as runs_table
from celeriac.records.stats import STORED_PERIODS, task_stats
from celeriac.records.tally import AttemptMeasurements, AttemptTotals
from servers.postgres_server import running_postgres
from servers.redis_server import free_port

RUNS, LETTERS, PENDING = 1_000_000, 100_000, 100_000
#: The number of rows that are created normally. The rest are slightly older copies of them.
_ORIGINALS = 1000
_TASKS = 40
_REQUESTS_PER_PAGE = 3
#: pages share what they read for a second
_PAUSE_S = 1.1
_TIMEOUT_S, _FILL_TIMEOUT_S = 60.0, 1800.0
PAGES = (
    "/",
    "/failures",
    "/failures/{fault}",
    "/tasks",
    "/tasks?state=failed,dead",
    "/tasks?task=shop.import_row",
    "/tasks?q=partner",
    "/tasks?queue=low&worker=web-1*",
    "/tasks/run-0007-500",
    "/tasks/task-0007-50",
    "/tasks/pending-99999",
    "/tasks?state=ready",
    "/tasks?state=scheduled",
    "/metrics",
    "/metrics?period=day",
    "/metrics?period=week",
    "/queues",
    "/workflows",
    "/workers",
    "/schedules",
    "/limits",
    "/operations",
    "/audit",
)
PLAN = """\
[celeriac]
name = "shop"
state = "{state}"
[queues.default]
[queues.low]
[pools.web]
queues = ["default", "low"]
[records]
"""


def fill_records(state: str, runs: int = RUNS, letters: int = LETTERS) -> None:
    """Put this many runs and dead letters on record."""
    now = time.time()
    with closing(DeadLetterStore(state)) as records:
        records.count(LetterFilter())
        records.insert_letters(
            [
                letter(number, message=f"'{chr(97 + number % 26)}{chr(97 + number // 26 % 4)}'")
                for number in range(_ORIGINALS)
            ]
        )
    with closing(RunStore(state)) as history:
        history.store_runs(_sample_run(number, now) for number in range(_ORIGINALS))
    engine = open_engine(state, Path())
    with open_connection(engine, _FILL_TIMEOUT_S) as connection, connection.begin():
        _duplicate_rows(connection, runs_table, runs, ("task_id",), ("began_at", "seen_at"))
        _duplicate_rows(connection, letters_table, letters, ("id", "task_id", "digest"), ("died_at",))
    with open_connection(engine, _FILL_TIMEOUT_S) as connection:
        connection.execution_options(isolation_level="AUTOCOMMIT")
        # As PostgreSQL does by itself after a while.
        connection.execute(text("VACUUM ANALYZE" if engine.dialect.name == "postgresql" else "ANALYZE"))
    engine.dispose()


def send_pending(folder: Path) -> None:
    """Fill the broker with tasks. One in a thousand is scheduled, and the rest are ready."""
    app = create_app(read_plan(folder))
    send_many(
        app.signature("shop.import_row", [number], ignore_result=True).set(
            task_id=f"pending-{number:05}", countdown=None if number % 1000 else 14 * 86400
        )
        for number in range(PENDING)
    )


def fill_statistics(state: str) -> None:
    """Replace the statistics with those of a week in which 40 tasks ran a million times."""
    generator, now = random.Random(1), time.time()
    rows: list[dict[str, object]] = []
    for period in STORED_PERIODS:
        of_task, of_queue = AttemptTotals(), AttemptTotals()
        for _ in range(round(RUNS * period.interval_s / (7 * 86400) / _TASKS)):
            of_task.add(
                AttemptMeasurements(
                    "succeeded", generator.lognormvariate(-1, 0.7), generator.lognormvariate(-2, 1)
                )
            )
        for _ in range(_TASKS // 2):
            of_queue.merge(of_task)
        names = [(f"shop.task_{number}", "low" if number % 2 else "default") for number in range(_TASKS)]
        for task, queue in (*names, ("", "low"), ("", "default")):
            tally = msgspec.json.encode(of_task if task else of_queue).decode()
            row = {"interval_s": period.interval_s, "task": task, "queue": queue, "tally": tally}
            rows += [{**row, "at": at} for at in period.interval_start_times(now)]
    engine = open_engine(state, Path())
    with engine.begin() as connection:
        connection.execute(task_stats.delete())
        connection.execute(task_stats.insert(), sorted(rows, key=itemgetter("at")))
    engine.dispose()


def _duplicate_rows(
    connection: Connection, table: Table, count: int, keys: Sequence[str], moments: Sequence[str]
) -> None:
    """Copy the rows of a table until there are `count`, giving each copy new keys and an earlier time."""
    number = select(literal(1).label("n")).cte("numbers", recursive=True)
    numbers = number.union_all(select(number.c.n + 1).where(number.c.n < count // _ORIGINALS - 1))
    copied = [
        column + "-" + cast(numbers.c.n, String)
        if column.name in keys
        else column - numbers.c.n * 5.0
        if column.name in moments
        else column
        for column in table.c
    ]
    connection.execute(table.insert().from_select(list(table.c), select(*copied).join(numbers, true())))


def _sample_run(number: int, now: float) -> Run:
    started, state = now - 5 * number / _ORIGINALS, "failed" if number % 50 == 0 else "succeeded"
    return Run(
        task_id=f"run-{number:04}",
        history=(
            RunEvent(started, "sent", None, 1, 0, started),
            RunEvent(started + 0.1, "running", f"web-{number % 4}@host", 1, 0, started),
            RunEvent(started + 0.4, state, f"web-{number % 4}@host", 1, 0, started, 0.3),
        ),
        description=Description(
            is_full=True,
            at=started,
            task=f"shop.task_{number % 40}" if number % 3 else "shop.import_row",
            queue="low" if number % 2 else "default",
            root_id=f"run-{number:04}",
            args=f"({number}, 'partner-b')",
        ),
    )


#: Every console that a benchmark starts accepts this.
TOKEN = secrets.token_hex(16)


def fetch_page(address: str) -> bytes:
    """Return what is served at an address."""
    request = urllib.request.Request(address, headers={"Authorization": f"Bearer {TOKEN}"})
    with urllib.request.urlopen(request, timeout=_TIMEOUT_S) as answer:
        body: bytes = answer.read()
        return body


def time_page_loads(address: str) -> tuple[float, float]:
    """Return how long a page took, the median of three looks in ms, and its size in KB."""
    elapsed = []
    for _ in range(_REQUESTS_PER_PAGE):
        time.sleep(_PAUSE_S)
        started = time.perf_counter()
        body = fetch_page(address)
        elapsed.append(time.perf_counter() - started)
    return statistics.median(elapsed) * 1000, len(body) / 1000


def first_view(root: str, address: str, console: psutil.Process) -> tuple[float, float]:
    """Return the median wall time and the mean CPU time of a page, in ms, when the console has nothing cached."""
    elapsed, cpu_before = [], settled_cpu_s(console)
    for _ in range(_REQUESTS_PER_PAGE):
        # Every action clears the cache, even one that is rejected because it selects no tasks.
        action = urllib.request.Request(f"{root}/tasks/cancel", b"{}", {"Content-Type": "application/json"})
        with suppress(urllib.error.HTTPError):
            urllib.request.urlopen(action, timeout=_TIMEOUT_S)
        started = time.perf_counter()
        fetch_page(address)
        elapsed.append(time.perf_counter() - started)
        cpu_after = settled_cpu_s(console)
    return statistics.median(elapsed) * 1000, (cpu_after - cpu_before) / _REQUESTS_PER_PAGE * 1000


def settled_cpu_s(process: psutil.Process) -> float:
    """Wait until the reads that continue after a response have ended, and return the process's CPU time."""
    previous = None
    while (current := float(sum(process.cpu_times()[:2]))) != previous:
        previous = current
        time.sleep(0.1)
    return current


def memory_mb(processes: Sequence[psutil.Process]) -> float:
    """Return what these processes take, shared pages shared out."""
    return sum(process.memory_full_info().pss for process in processes) / 1e6


@contextmanager
def running_site(commands: Sequence[Sequence[str]], log: Path) -> Iterator[tuple[str, list[psutil.Process]]]:
    """Run commands with {port} set to a free port. Once the site responds, yield its address and the processes."""
    port = free_port()
    root = f"http://127.0.0.1:{port}"
    environ = os.environ | {"CELERIAC_CONSOLE_TOKEN": TOKEN}
    with ExitStack() as stack:
        out = stack.enter_context(log.open("ab"))
        processes = []
        for command in commands:
            words = [word.format(port=port) for word in command]
            processes.append(psutil.Popen(words, stdout=out, stderr=subprocess.STDOUT, env=environ))
            stack.callback(processes[-1].wait, 30)
            stack.callback(processes[-1].terminate)
        wait_until(lambda: _is_responding(root), log)
        yield root, processes


def _is_responding(root: str) -> bool:
    try:
        return bool(fetch_page(f"{root}/tasks"))
    except OSError:
        return False


def wait_until(done: Callable[[], bool], log: Path) -> None:
    """Wait for a minute. Raises: TimeoutError with the end of the log."""
    deadline = time.monotonic() + _TIMEOUT_S
    while not done():
        if time.monotonic() > deadline:
            raise TimeoutError(log.read_text(errors="replace")[-2000:])
        time.sleep(0.2)


CONSOLE = (str(PROGRAMS / "celeriac"), "console", "--address=127.0.0.1:{port}")


@click.command()
@click.option("--postgres", is_flag=True, help="Keep the records in PostgreSQL instead of SQLite.")
@click.option(
    "--keep",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="Keep the SQLite files in this directory, and reuse them if they exist.",
)
def main(postgres: bool, keep: Path | None) -> None:
    """Print the console's memory and page times at 1,000,000 runs, 100,000 dead and 100,000 pending tasks."""
    if postgres and keep:
        raise click.UsageError("--keep works only with SQLite.")
    with ExitStack() as stack:
        folder = keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        state = f"sqlite:///{folder}/records.db"
        if postgres:
            state = stack.enter_context(running_postgres()).new_database()
        folder.mkdir(exist_ok=True)
        (folder / "celeriac.toml").write_text(PLAN.format(state=state))
        os.environ["CELERIAC_PLAN"] = str(folder / "celeriac.toml")
        if not (folder / "filled").exists():
            fill_records(state)
            send_pending(folder)
            (folder / "filled").touch()
        fill_statistics(state)
        root, processes = stack.enter_context(running_site([CONSOLE], folder / "console.log"))
        click.echo(f"load {os.getloadavg()[0]:.1f}, memory {memory_mb(processes):.0f} MB")
        found = re.search(rb"/failures/(\w{16})", fetch_page(f"{root}/failures"))
        assert found is not None, "the page of failures shows none"
        click.echo("| page | first view (ms) | CPU (ms) | refresh (ms) | KB |\n|---|---:|---:|---:|---:|")
        for page in PAGES:
            url = root + page.format(fault=found[1].decode())
            first_ms, cpu_ms = first_view(root, url, processes[0])
            refresh_ms, size = time_page_loads(url)
            click.echo(f"| `{page}` | {first_ms:.0f} | {cpu_ms:.0f} | {refresh_ms:.0f} | {size:.0f} |")
        click.echo(f"memory {memory_mb(processes):.0f} MB after all pages")


if __name__ == "__main__":
    main()
