"""procrastinate with its psycopg connector and a coroutine task, which its README recommends."""

import os
from collections.abc import Iterable
from itertools import islice
from typing import Any

import procrastinate

from benchmarks.apps import BULK
from benchmarks.harness.ticks import tick

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=os.environ["BENCH_POSTGRES"]))


@app.task(name="noop")
async def noop(number: int) -> None:
    tick(number)


def connect() -> None:
    app.open()


def one_by_one(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    for (number,) in arguments:
        app.tasks[kind].defer(number=number)


def in_bulk(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    source = iter(arguments)
    while batch := [{"number": number} for (number,) in islice(source, BULK)]:
        app.tasks[kind].batch_defer(*batch)
