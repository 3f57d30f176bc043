"""taskiq on Redis streams."""

import asyncio
import os

from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from benchmarks import coroutines

_URL = os.environ["BENCH_REDIS_URL"]
broker = RedisStreamBroker(_URL).with_result_backend(RedisAsyncResultBackend(_URL))


@broker.task(task_name="work")
async def work(number: int) -> int:
    return await coroutines.work(number)


async def _send(numbers: range) -> None:
    await broker.startup()
    for number in numbers:
        await work.kiq(number)
    await broker.shutdown()


def send(numbers: range) -> None:
    asyncio.run(_send(numbers))
