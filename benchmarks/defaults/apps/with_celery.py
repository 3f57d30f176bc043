"""Stock Celery, as in its "First Steps" tutorial, or Celeriac if the working directory has a plan."""

import os
from pathlib import Path
from typing import Any

from celery import Celery, chain, chord
from celery.result import AsyncResult

from benchmarks.defaults import bodies

if Path("celeriac.toml").exists():
    from celeriac import task
else:
    app = Celery("tasks", broker=os.environ["BENCH_BROKER_URL"], backend=os.environ["BENCH_REDIS_URL"])
    if "BENCH_AT_LEAST_ONCE" in os.environ:
        app.conf.update(
            broker_transport_options={"confirm_publish": True},
            task_default_queue_type="quorum",
            task_acks_late=True,
            task_reject_on_worker_lost=True,
        )
    task = app.task


@task
def process_order(order: dict[str, Any]) -> dict[str, int]:
    return bodies.process_order(order)


@task
def increment(number: int) -> int:
    return bodies.increment(number)


@task
def add_up(values: list[int], number: int) -> int:
    return bodies.add_up(values, number)


@task(autoretry_for=(bodies.TransientError,), default_retry_delay=0)
def fail_once(number: int) -> int:
    return bodies.fail_once(number)


def send_order(order: bodies.Order) -> AsyncResult:
    return process_order.delay(order)


def send_chain(number: int) -> AsyncResult:
    return chain(increment.s(number), increment.s(), increment.s()).delay()


def send_chord(members: range) -> AsyncResult:
    return chord([increment.s(number) for number in members])(add_up.s(members.stop))


def send_flaky(number: int) -> AsyncResult:
    return fail_once.delay(number)


def read_result(handle: AsyncResult) -> object:
    return handle.get(timeout=bodies.RESULT_TIMEOUT_S)
