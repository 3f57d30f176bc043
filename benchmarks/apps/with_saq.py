"""saq on Redis with retries enabled. By default, it abandons a job whose worker has crashed."""

import asyncio
from collections.abc import Iterable
from typing import Any

from saq import Queue

from benchmarks.apps import NAP_S, redis_url, slots, stores
from benchmarks.harness.ticks import tick

queue = Queue.from_url(redis_url(0), name="bench")
# A ttl of -1 discards the job's information when it finishes.
_OPTIONS: dict[str, Any] = {"retries": 3, "ttl": 86400 if stores() else -1, "timeout": 60}
# The number of concurrent sends.
CONCURRENT_SENDS = 100
_loop = asyncio.new_event_loop()


async def noop(context: Any, *, number: int) -> int:
    tick(number)
    return number


async def load(context: Any, *, number: int, text: str) -> int:
    tick(number)
    return number


async def nap(context: Any, *, number: int) -> int:
    await asyncio.sleep(NAP_S)
    tick(number)
    return number


settings = {"queue": queue, "functions": [noop, load, nap], "concurrency": slots(10)}


def connect() -> None:
    _loop.run_until_complete(queue.connect())


def _to_kwargs(task_args: tuple[Any, ...]) -> dict[str, Any]:
    return dict(zip(("number", "text"), task_args, strict=False))


def one_by_one(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    async def send() -> None:
        for task_args in arguments:
            await queue.enqueue(kind, **_to_kwargs(task_args), **_OPTIONS)

    _loop.run_until_complete(send())


def in_bulk(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    async def send() -> None:
        pending = list(arguments)
        for start in range(0, len(pending), CONCURRENT_SENDS):
            batch = pending[start : start + CONCURRENT_SENDS]
            await asyncio.gather(
                *(queue.enqueue(kind, **_to_kwargs(task_args), **_OPTIONS) for task_args in batch)
            )

    _loop.run_until_complete(send())
