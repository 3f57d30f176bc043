"""taskiq on Redis streams, as in the README of taskiq-redis, with middleware for retries and pipelines.

The functions are coroutines, which the client awaits in a single event loop. taskiq has no chord: a pipeline
can map over an earlier step's result, but it polls for the members to finish.
"""

import os
from typing import Any

from taskiq import AsyncTaskiqTask, SimpleRetryMiddleware
from taskiq_pipelines import Pipeline, PipelineMiddleware
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from benchmarks.defaults import bodies

_URL = os.environ["BENCH_REDIS_URL"]
broker = (
    RedisStreamBroker(_URL)
    .with_result_backend(RedisAsyncResultBackend(_URL))
    .with_middlewares(SimpleRetryMiddleware(), PipelineMiddleware())
)
connect = broker.startup


@broker.task
async def process_order(order: dict[str, Any]) -> dict[str, int]:
    return bodies.process_order(order)


@broker.task
async def increment(number: int) -> int:
    return bodies.increment(number)


@broker.task(retry_on_error=True)
async def fail_once(number: int) -> int:
    return bodies.fail_once(number)


async def send_order(order: bodies.Order) -> AsyncTaskiqTask[Any]:
    return await process_order.kiq(order)


async def send_chain(number: int) -> AsyncTaskiqTask[Any]:
    return await Pipeline(broker, increment).call_next(increment).call_next(increment).kiq(number)


async def send_flaky(number: int) -> AsyncTaskiqTask[Any]:
    return await fail_once.kiq(number)


async def read_result(handle: AsyncTaskiqTask[Any]) -> object:
    return (await handle.wait_result(timeout=bodies.RESULT_TIMEOUT_S)).raise_for_error().return_value
