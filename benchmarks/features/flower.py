"""Compares Celeriac's console with Flower on the same 100,000 tasks: `python -m benchmarks.features.flower`."""

import os
import sqlite3
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

import click
from celery import Celery

from benchmarks.features.console import (
    CONSOLE,
    fetch_page,
    memory_mb,
    running_site,
    time_page_loads,
    wait_until,
)
from benchmarks.tuned.systems import PROGRAMS
from servers.redis_server import RedisServer, running_redis

TASKS = 100_000
PLAN = """\
[celeriac]
name = "bench"
broker = "{redis}"
[queues.default]
[pools.web]
queues = ["default"]
[records]
"""


class MonitoringTool(NamedTuple):
    """A monitoring tool's commands and the pages to compare.

    `count` takes the tool's URL and returns the number of tasks that it has recorded.
    """

    commands: tuple[tuple[str, ...], ...]
    pages: dict[str, str]
    count: Callable[[str], int]


def monitoring_tools(redis: RedisServer) -> dict[str, MonitoringTool]:
    """Return both tools by name, configured for this Redis server."""
    last = _task_id(TASKS - 1)
    table = {"draw": 1, "start": 0, "length": 50, "order[0][column]": 0, "order[0][dir]": "desc"}
    rows = f"/tasks/datatable?{urlencode(table | {'columns[0][data]': 'received'})}"
    flower = (str(PROGRAMS / "celery"), "-b", redis.url, "flower", "--address=127.0.0.1", "--port={port}")
    return {
        "Flower": MonitoringTool(
            ((*flower, f"--max-tasks={2 * TASKS}"),),
            {
                "the tasks seen last": rows,
                "a search of arguments": f"{rows}&{urlencode({'search[value]': 'partner-7'})}",
                "a task": f"/task/{last}",
            },
            lambda root: int(
                fetch_page(root + rows).split(b'"recordsTotal": ')[1].split(b",")[0].rstrip(b"}")
            ),
        ),
        "Celeriac": MonitoringTool(
            ((str(PROGRAMS / "celeriac"), "recorder"), CONSOLE),
            {
                "the tasks seen last": "/tasks",
                "a search of arguments": "/tasks?q=partner-7",
                "a task": f"/tasks/{last}",
            },
            _count_succeeded_runs,
        ),
    }


def _count_succeeded_runs(_root: str) -> int:
    with sqlite3.connect(".celeriac/records.db") as records:
        return int(records.execute("SELECT count(*) FROM runs WHERE state = 'succeeded'").fetchone()[0])


def _task_id(number: int) -> str:
    return f"{number:08x}-0000-4000-8000-000000000000"


def publish_events(redis: RedisServer) -> None:
    """Send events for all tasks, batched as a worker would, at about 3,000 tasks per second at most."""
    app = Celery(broker=redis.url)
    bundles = {"buffer_group": {"task"}, "buffer_limit": 24}
    with (
        app.connection_for_write() as connection,
        app.events.Dispatcher(connection, hostname="web@host", **bundles) as events,
    ):
        for number in range(TASKS):
            task_id = _task_id(number)
            args = f"({number}, 'partner-{number % 100}')"
            events.send(
                "task-received", uuid=task_id, name="shop.import_row", args=args, kwargs="{}", retries=0
            )
            events.send("task-started", uuid=task_id)
            events.send("task-succeeded", uuid=task_id, result="None", runtime=0.1)
            if number % 1000 == 0:
                time.sleep(0.3)
        events.flush()


@click.command()
def main() -> None:
    """Print each tool's memory use, page load times and task count after a restart."""
    with tempfile.TemporaryDirectory(prefix="bench-") as temporary, ExitStack() as servers:
        folder = Path(temporary)
        (folder / "redis").mkdir()
        redis = servers.enter_context(running_redis(folder / "redis"))
        (folder / "celeriac.toml").write_text(PLAN.format(redis=redis.url))
        os.chdir(folder)
        os.environ["CELERIAC_PLAN"] = str(folder / "celeriac.toml")
        both, log = monitoring_tools(redis), folder / "sites.log"
        rows: dict[str, list[float]] = {}
        with ExitStack() as stack:
            at = {name: stack.enter_context(running_site(site.commands, log)) for name, site in both.items()}
            rows["MB, no task yet"] = [memory_mb(processes) for _, processes in at.values()]
            publish_events(redis)
            for name, site in both.items():
                wait_until(lambda site=site, name=name: site.count(at[name][0]) >= TASKS, log)  # type: ignore[misc]
            rows["MB"] = [memory_mb(processes) for _, processes in at.values()]
            for page in both["Flower"].pages:
                rows[f"ms, {page}"] = [
                    time_page_loads(at[name][0] + site.pages[page])[0] for name, site in both.items()
                ]
        rows["tasks known after a restart"] = []
        for site in both.values():
            with running_site(site.commands, log) as (root, _):
                rows["tasks known after a restart"].append(site.count(root))
        click.echo(f"| {TASKS:,} tasks | {' | '.join(both)} |\n|---|{'---:|' * len(both)}")
        for name, figures in rows.items():
            click.echo(f"| {name} | {' | '.join(f'{figure:,.0f}' for figure in figures)} |")


if __name__ == "__main__":
    main()
