"""dramatiq on Redis, with the middleware that results and group callbacks require."""

import os
from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import GroupCallbacks
from dramatiq.rate_limits.backends import RedisBackend as BarrierBackend
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from benchmarks.defaults import bodies

_URL = os.environ["BENCH_REDIS_URL"]
broker = RedisBroker(url=_URL)
broker.add_middleware(Results(backend=RedisBackend(url=_URL), store_results=True))
broker.add_middleware(GroupCallbacks(BarrierBackend(url=_URL)))
dramatiq.set_broker(broker)

process_order = dramatiq.actor(bodies.process_order)
increment = dramatiq.actor(bodies.increment)
add_up = dramatiq.actor(bodies.add_up)
fail_once = dramatiq.actor(bodies.fail_once, min_backoff=0)


def send_order(order: bodies.Order) -> Any:
    return process_order.send(order)


def send_chain(number: int) -> Any:
    return dramatiq.pipeline([increment.message(number), increment.message(), increment.message()]).run()


def send_chord(members: range) -> Any:
    # A completion callback does not receive the group's results, so the sender supplies the values.
    callback = add_up.message([number + 1 for number in members], members.stop)
    group = dramatiq.group([increment.message(number) for number in members])
    group.add_completion_callback(callback)
    group.run()
    return callback


def send_flaky(number: int) -> Any:
    return fail_once.send(number)


def read_result(handle: Any) -> object:
    return handle.get_result(block=True, timeout=bodies.RESULT_TIMEOUT_S * 1000)
