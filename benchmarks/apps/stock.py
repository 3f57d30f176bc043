"""Stock Celery on Redis or BENCH_BROKER, with late acks and a high prefetch for a fair comparison."""

import os
import time
from collections.abc import Iterable
from typing import Any

from celery import Celery, group

from benchmarks.apps import BULK, NAP_S, redis_url, stores
from benchmarks.harness.ticks import tick

app = Celery("bench", broker=os.environ.get("BENCH_BROKER") or redis_url(0), backend=redis_url(1))
app.conf.update(
    task_ignore_result=not stores(),
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=100,
    # With the default of ten connections, acks fail when hundreds of greenlets send them concurrently.
    # Publisher confirms are enabled for RabbitMQ, because Redis always replies to a send.
    broker_transport_options={"max_connections": 2000, "confirm_publish": True},
    redis_max_connections=2000,
)


@app.task(name="bench.noop")
def noop(number: int) -> int:
    tick(number)
    return number


@app.task(name="bench.load")
def load(number: int, text: str) -> int:
    tick(number)
    return number


@app.task(name="bench.nap")
def nap(number: int) -> int:
    time.sleep(NAP_S)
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
    """Send in kombu's batches."""
    task = app.tasks[f"bench.{kind}"]
    with app.producer_or_acquire() as producer, producer.batch(max_size=BULK):
        for task_args in arguments:
            task.apply_async(task_args, producer=producer)


def as_group(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    """Send all tasks as a single group."""
    task = app.tasks[f"bench.{kind}"]
    group(task.s(*task_args) for task_args in arguments).apply_async()
