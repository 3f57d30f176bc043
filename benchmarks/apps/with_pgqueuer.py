"""pgqueuer with asyncpg, as in its README, and with its default logged tables."""

import os
import sys
from collections.abc import Iterable
from functools import cache
from itertools import islice
from typing import Any

import asyncpg
import uvloop
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries

from benchmarks.apps import BULK
from benchmarks.harness.ticks import tick

_loop = uvloop.new_event_loop()


async def _open_driver() -> AsyncpgDriver:
    return AsyncpgDriver(await asyncpg.connect(os.environ["BENCH_POSTGRES"]))


async def run_worker(batch_size: int) -> None:
    worker = PgQueuer(await _open_driver())

    @worker.entrypoint("noop")
    async def noop(job: Job) -> None:
        tick(int(job.payload))

    await worker.run(batch_size=batch_size)


@cache
def connect() -> Queries:
    return Queries(_loop.run_until_complete(_open_driver()))


def one_by_one(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    queries = connect()

    async def send() -> None:
        for (number,) in arguments:
            await queries.enqueue(kind, b"%d" % number)

    _loop.run_until_complete(send())


def in_bulk(kind: str, arguments: Iterable[tuple[Any, ...]]) -> None:
    source = iter(arguments)
    while payloads := [b"%d" % number for (number,) in islice(source, BULK)]:
        _loop.run_until_complete(connect().enqueue([kind] * len(payloads), payloads, [0] * len(payloads)))


if __name__ == "__main__":
    # This does what `pgq run` does. In pgqueuer 1.6.0, that command fails while it configures logging.
    _loop.run_until_complete(run_worker(int(sys.argv[1])))
