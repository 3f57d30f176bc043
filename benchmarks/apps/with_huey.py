"""huey on Redis. It has no acknowledgements, so killing a consumer loses its running tasks."""

from collections.abc import Iterable
from typing import Any

from huey import RedisHuey

from benchmarks.apps import redis_url, stores
from benchmarks.harness.ticks import tick

huey = RedisHuey("bench", url=redis_url(0), results=stores())


def _result_if_stored(number: int) -> int | None:
    return number if stores() else None


@huey.task()
def noop(number: int) -> int | None:
    tick(number)
    return _result_if_stored(number)


@huey.task()
def load(number: int, text: str) -> int | None:
    tick(number)
    return _result_if_stored(number)


def connect() -> None:
    huey.storage.conn.ping()


def one_by_one(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    task = {"noop": noop, "load": load}[kind]
    for task_args in arguments:
        task(*task_args)
