"""dramatiq on Redis with its defaults. Its Results middleware stores results."""

import time
from collections.abc import Iterable
from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from benchmarks.apps import NAP_S, redis_url, stores
from benchmarks.harness.ticks import tick

broker = RedisBroker(url=redis_url(0))
if stores():
    broker.add_middleware(
        Results(backend=RedisBackend(url=redis_url(1)), store_results=True, result_ttl=86_400_000)
    )
dramatiq.set_broker(broker)


def _result_if_stored(number: int) -> int | None:
    # dramatiq logs a warning for each returned value that is not stored.
    return number if stores() else None


@dramatiq.actor
def noop(number: int) -> int | None:
    tick(number)
    return _result_if_stored(number)


@dramatiq.actor
def load(number: int, text: str) -> int | None:
    tick(number)
    return _result_if_stored(number)


@dramatiq.actor
def nap(number: int) -> int | None:
    time.sleep(NAP_S)
    tick(number)
    return _result_if_stored(number)


def connect() -> None:
    broker.client.ping()


def one_by_one(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    actor = {"noop": noop, "load": load, "nap": nap}[kind]
    for task_args in arguments:
        actor.send(*task_args)
