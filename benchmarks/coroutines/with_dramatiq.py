"""dramatiq on Redis. Its `AsyncIO` middleware runs the coroutines on one loop, while a thread waits for each."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import AsyncIO
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from benchmarks import coroutines

_URL = os.environ["BENCH_REDIS_URL"]
broker = RedisBroker(url=_URL)
broker.add_middleware(Results(backend=RedisBackend(url=_URL), store_results=True))
broker.add_middleware(AsyncIO())
dramatiq.set_broker(broker)

work = dramatiq.actor(coroutines.work)


def send(numbers: range) -> None:
    for number in numbers:
        work.send(number)
