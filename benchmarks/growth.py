"""What each operator command and console page costs at N and 10 N pending tasks: `python -m benchmarks.growth`."""

import importlib
import json
import multiprocessing
import os
import resource
import signal
import socket
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import psutil
import psycopg
import pytest
from redis import Redis
from sqlalchemy import text

from applications.console import relax_timeouts
from benchmarks.features.console import TOKEN, fetch_page, fill_records, settled_cpu_s
from celeriac.app import create_app
from celeriac.cli.main import run
from celeriac.connections.sql import open_connection, open_engine
from celeriac.console.menu import ENTRIES
from celeriac.coordination.permits import ConcurrencyPermitRequest, ParkTaskRequest
from celeriac.flow import get_flow_control
from celeriac.plan import read_plan
from celeriac.records import DeadLetterStore
from servers.postgres_server import DISPOSABLE, running_postgres
from servers.redis_server import free_port, running_redis
from support.backlogs import add_backlog, add_overdue_keys
from support.command_line import preload
from support.waiting import eventually

BROKERS = ("redis", "postgres", "sqlite")
#: `{middle}` is a task in the middle of the ready tasks.
OPERATIONS = (
    *(
        "scrape",
        "status",
        "queues",
        "queues default",
        "doctor",
        "runs",
        "stats",
        "audit",
        "dead list",
        "dead count",
    ),
    *("schedule list", "limits", "breakers", "why {middle}"),
    *ENTRIES,
    *("/failures/{fault}", "/queues/default", "/tasks/{middle}"),
    *("pause queue:q1", "resume queue:q1", "cancel {middle}"),
)
#: What reports on ordered keys. The notifier and the Overview make the readings of `doctor` in the background.
KEY_OPERATIONS = ("scrape", "status", "limits", "doctor", "/limits")
_QUEUES = ["default", "low", *(f"q{number}" for number in range(18))]
_PLAN = f"""\
[celeriac]
name = "shop"
broker = "{{broker}}"
state = "{{state}}"
[pools.web]
queues = {json.dumps(_QUEUES)}
[tasks."shop.limited"]
concurrency = 1
[tasks."shop.post"]
key = "account"
concurrency = 1
ordered = true
[sending]
deadline = "10m"
[records]
""" + "".join(f"[queues.{name}]\n" for name in _QUEUES)
_COPY_BLOCKED = """
INSERT INTO celeriac_permits (limit_name, who, is_running, place, message, task_group)
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < :count)
SELECT limit_name, {id}, is_running, place + n, {message}, task_group
FROM celeriac_permits, numbers WHERE lapses_at IS NULL
"""
_COPY_ID = "'blocked' || (100000000 + n)"
_COPY_MESSAGE = {
    "sqlite": f"CAST(replace(message, who, {_COPY_ID}) AS BLOB)",
    "postgresql": f"convert_to(replace(convert_from(message, 'UTF8'), who, {_COPY_ID}), 'UTF8')",
}
_STEPS_PER_CALLBACK = 1000
_CLIENTS = "SELECT count(*) FROM pg_stat_activity WHERE datname = %s AND backend_type = 'client backend'"
_POSTGRES_WORK = """
SELECT (SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat_%'),
    (SELECT sum(seq_tup_read)::bigint FROM pg_stat_user_tables)
    + (SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes)
"""


def in_child(function: Callable[..., Any], *arguments: object) -> Any:
    """Call a function in a new process, which starts without connections or caches."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(function, *arguments).result()


def fill(folder: Path, tasks: int) -> dict[str, str]:
    """Store pending tasks, of which 30% are delayed and 20% blocked, and a tenth as many dead letters and runs."""
    plan = read_plan(folder)
    app, ready = create_app(plan), tasks // 2
    prefix = add_backlog(app, ready)
    add_backlog(app, tasks * 3 // 10, countdown=86400)
    _add_blocked_tasks(app, tasks // 5)
    fill_records(plan.state, runs=tasks // 10, letters=tasks // 10)
    with closing(DeadLetterStore(plan.state)) as records:
        return {"middle": f"{prefix}{ready // 2}", "fault": records.failure_groups(("waiting",))[0][0].id}


def fill_with_keys(folder: Path, keys: int) -> dict[str, str]:
    """Store two calls for each of many ordered keys. The first call of each is overdue."""

    def post(account: str) -> None:
        pass

    task = create_app(read_plan(folder)).task(name="shop.post", ignore_result=True)(post)
    add_overdue_keys(task, [f"account-{number}" for number in range(keys)])
    return {}


def _add_blocked_tasks(app: Any, count: int) -> None:
    """Block one task behind a limit, and copy it."""

    def limited() -> None:
        pass

    task = app.task(name="shop.limited", ignore_result=True)(limited)
    task.delay()
    task.apply_async(task_id="blocked100000000")
    plan, permits = app.celeriac.plan, get_flow_control(app).context.permits
    (original,), (group,) = permits.iter_parked_messages(plan.name), permits.groups_with_parked_tasks()
    place = time.time_ns() // 1000
    if plan.broker.startswith("redis"):
        for start in range(0, count, 1000):
            applicants = (
                ConcurrencyPermitRequest(original.limit, 1, f"blocked{100000001 + n}", place + n)
                for n in range(start, start + 1000)
            )
            permits.park_tasks(
                [
                    ParkTaskRequest(
                        each, group, original.message.replace(original.ticket.encode(), each.ticket.encode())
                    )
                    for each in applicants
                ]
            )
    else:
        with (
            open_connection(open_engine(plan.coordination, plan.folder), 300) as connection,
            connection.begin(),
        ):
            connection.execute(
                text(_COPY_BLOCKED.format(id=_COPY_ID, message=_COPY_MESSAGE[connection.dialect.name])),
                {"count": count},
            )


def perform(operation: str, folder: Path) -> Counter[str]:
    """Run a command, or start a server and request one page. Return SQLite's work, CPU time and added memory."""
    os.chdir(folder)
    with (folder / "log").open("w") as log:
        for stream in (1, 2):
            os.dup2(log.fileno(), stream)
    work, before_kb = _meter_sqlite(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    arguments = operation.split()
    if operation == "scrape" or operation.startswith("/"):
        command, path = ("metrics", "/metrics") if operation == "scrape" else ("console", operation)
        port = free_port()
        arguments = [command, f"--address=127.0.0.1:{port}"]
        os.environ["CELERIAC_CONSOLE_TOKEN"] = TOKEN
        signal.signal(signal.SIGTERM, lambda *_: None)
        threading.Thread(target=_visit, args=(port, path, work)).start()
    # The doctor reports that no worker is running.
    code = run(arguments)
    work["failed"] += code not in ((0, 1) if operation == "doctor" else (0,))
    work["ms"] = round(time.process_time() * 1000)
    work["MB"] = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kb) // 1024
    return work


def _visit(port: int, path: str, work: Counter[str]) -> None:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        eventually(is_listening)
        fetch_page(f"http://127.0.0.1:{port}{path}")
    except OSError as error:
        click.echo(f"{path}: {error}", err=True)
        work["failed"] += 1
    finally:
        settled_cpu_s(psutil.Process())
        os.kill(os.getpid(), signal.SIGTERM)


def _meter_sqlite() -> Counter[str]:
    """Count the statements and the steps of all connections that this process opens. SQLite does not count rows."""
    work: Counter[str] = Counter()
    connect = sqlite3.connect

    def connect_metered(*arguments: Any, **options: Any) -> sqlite3.Connection:
        db: sqlite3.Connection = connect(*arguments, **options)
        db.set_trace_callback(lambda _: work.update(requests=1))
        db.set_progress_handler(lambda: work.update(rows=_STEPS_PER_CALLBACK), _STEPS_PER_CALLBACK)
        return db

    sqlite3.connect = sqlite3.dbapi2.connect = connect_metered  # type: ignore[assignment]
    return work


@contextmanager
def _meter_redis(url: str) -> Iterator[Counter[str]]:
    """Count the requests, and the elements that the commands ask for, including those of scripts."""
    work: Counter[str] = Counter()
    with Redis.from_url(url, socket_timeout=60) as client, client.monitor() as monitor:
        client.ping()
        while monitor.next_command()["command"] != "PING":
            pass
        yield work
        client.echo("end")
        while (entry := monitor.next_command())["command"] != "ECHO end":
            name, *words = entry["command"].split()
            work["requests"] += entry["client_type"] != "lua"
            if name == "LRANGE":
                work["rows"] += int(words[-1]) - int(words[-2]) + 1
            else:
                work["rows"] += int(words[-1]) if name in ("ZSCAN", "HSCAN") else 1


@contextmanager
def _meter_postgres(url: str) -> Iterator[Counter[str]]:
    """Count the statements, and the table rows and index entries that they read."""
    work: Counter[str] = Counter()
    with psycopg.connect(url, autocommit=True) as connection:

        def read() -> Any:
            # A session reports its statistics when it ends.
            eventually(lambda: connection.execute(_CLIENTS, [connection.info.dbname]).fetchone() == (1,))
            time.sleep(0.05)
            return connection.execute(_POSTGRES_WORK).fetchone()

        connection.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        before = read()
        yield work
        work["requests"], work["rows"] = (end - start for start, end in zip(before, read(), strict=True))


def measure(
    broker: str, fill_with: Callable[[Path, int], dict[str, str]], size: int, operations: Sequence[str]
) -> Iterator[tuple[str, dict[str, int]]]:
    """Yield the cost of each operation on a new installation of this size."""
    with TemporaryDirectory() as directory, ExitStack() as servers:
        folder = Path(directory)
        url, state = "sqlite:///broker.db", f"sqlite:///{folder}/records.db"
        if broker == "redis":
            url = servers.enter_context(running_redis(folder)).url
        elif broker == "postgres":
            settings = {
                **DISPOSABLE,
                "shared_buffers": "512MB",
                "shared_preload_libraries": "pg_stat_statements",
            }
            url = state = servers.enter_context(running_postgres(settings)).url
        (folder / "celeriac.toml").write_text(_PLAN.format(broker=url, state=state))
        names = in_child(fill_with, folder, size)
        meter = {"redis": _meter_redis, "postgres": _meter_postgres}.get(broker)
        for operation in operations:
            with ExitStack() as stack:
                on_server = stack.enter_context(meter(url)) if meter else Counter()
                in_process = in_child(perform, operation.format(**names), folder)
            if in_process["failed"]:
                click.echo((folder / "log").read_text()[-500:], err=True)
            yield (
                operation,
                {
                    "requests": 0,
                    "rows": 0,
                    **in_process,
                    **({name: on_server[name] for name in ("requests", "rows")} if meter else {}),
                },
            )


@click.command()
@click.argument("brokers", nargs=-1, type=click.Choice(BROKERS))
@click.option(
    "--tasks", default=100_000, type=click.IntRange(20_000), help="N, the smaller number of pending tasks."
)
@click.option("--keys", type=click.IntRange(1), help="Measure N ordered keys instead, such as 1000.")
@click.option("--only", multiple=True, type=click.Choice(OPERATIONS), help="An operation to measure.")
def main(brokers: tuple[str, ...], tasks: int, keys: int | None, only: tuple[str, ...]) -> None:
    """Print the requests, the rows read and the peak memory of each operation, as a table for each broker.

    With --keys, the CPU time takes the place of the memory.
    """
    # The figures exclude imports, which do not depend on the data.
    for module in (
        "celeriac.console.application",
        "celeriac.console.serving",
        "celeriac.observe.metrics.server",
    ):
        importlib.import_module(module)
    preload()
    relax_timeouts(pytest.MonkeyPatch())
    for broker in brokers or BROKERS:
        if keys is None:
            _print_table(broker, fill, tasks, only or OPERATIONS, "MB")
        else:
            _print_table(broker, fill_with_keys, keys, only or KEY_OPERATIONS, "ms")


def _print_table(
    broker: str,
    fill_with: Callable[[Path, int], dict[str, str]],
    size: int,
    operations: Sequence[str],
    unit: str,
) -> None:
    small = dict(measure(broker, fill_with, size, operations))
    rows = "Steps" if broker == "sqlite" else "Rows"
    click.echo(f"\n{broker}\n\n| Operation | Requests, N | 10 N | {rows}, N | 10 N | {unit}, N | 10 N |")
    click.echo("|---" + "|---:" * 6 + "|")
    for operation, large in measure(broker, fill_with, 10 * size, operations):
        costs = small[operation], large
        cells = [f"{cost[name]:,}" for name in ("requests", "rows", unit) for cost in costs]
        note = " (failed)" if any(cost["failed"] for cost in costs) else ""
        click.echo(f"| `{operation}`{note} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
