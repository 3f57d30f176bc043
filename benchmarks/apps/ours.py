"""Celeriac on Redis, using the plan that the benchmark generates."""

import asyncio
import os
from collections.abc import Iterable
from itertools import cycle, islice
from typing import Any

from celery import group

import celeriac
from benchmarks.apps import BULK, NAP_S, stores
from benchmarks.harness.ticks import tick

app = celeriac.create_app(os.environ["BENCH_PLAN"])
app.conf.task_ignore_result = not stores()


@app.task(name="bench.noop")
def noop(number: int) -> int:
    tick(number)
    return number


@app.task(name="bench.load")
def load(number: int, text: str) -> int:
    tick(number)
    return number


@app.task(name="bench.nap")
async def nap(number: int) -> int:
    await asyncio.sleep(NAP_S)
    tick(number)
    return number


def connect() -> None:
    """Open the first connection, which is not counted."""
    with app.connection_for_write() as connection:
        connection.connect()


def one_by_one(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    task = app.tasks[f"bench.{kind}"]
    for task_args in arguments:
        task.delay(*task_args)


def in_bulk(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    """Send with `send_many` in batches, as when streaming from a source."""
    task, source = app.tasks[f"bench.{kind}"], iter(arguments)
    while batch := [(task, task_args) for task_args in islice(source, BULK)]:
        celeriac.send_many(batch)


def over_queues(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    """Send in batches, rotating through the plan's queues."""
    task, source = app.tasks[f"bench.{kind}"], iter(arguments)
    queues = cycle(celeriac.read_plan(os.environ["BENCH_PLAN"]).queues)
    while batch := [task.s(*task_args).set(queue=next(queues)) for task_args in islice(source, BULK)]:
        celeriac.send_many(batch)


def as_group(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    """Send all tasks as a single group."""
    task = app.tasks[f"bench.{kind}"]
    group(task.s(*task_args) for task_args in arguments).apply_async()
