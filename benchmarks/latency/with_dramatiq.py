"""dramatiq on Redis, with results and its concurrent rate limiter."""

import os
from contextlib import nullcontext

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.rate_limits import ConcurrentRateLimiter
from dramatiq.rate_limits.backends import RedisBackend as LimiterBackend
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from benchmarks import latency

_URL = os.environ["BENCH_REDIS_URL"]
broker = RedisBroker(url=_URL)
broker.add_middleware(Results(backend=RedisBackend(url=_URL), store_results=True))
dramatiq.set_broker(broker)
limiter = ConcurrentRateLimiter(LimiterBackend(url=_URL), "work", limit=latency.LIMIT)


@dramatiq.actor
def work(number: int) -> None:
    with limiter.acquire() if "BENCH_LIMITED" in os.environ else nullcontext():
        latency.work(number)


def send(numbers: range) -> None:
    for number in numbers:
        work.send(number)
