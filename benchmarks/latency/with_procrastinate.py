"""procrastinate. Its only limit is a lock, so the tasks are spread over as many locks as the limit allows."""

import asyncio
import os

import procrastinate

from benchmarks import latency
from benchmarks.harness.ticks import tick

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=os.environ["BENCH_BROKER_URL"]))


# A synchronous task would run in a thread pool that has fewer threads than the worker has slots.
@app.task(name="work")
async def work(number: int) -> None:
    await asyncio.sleep(latency.TASK_S)
    tick(number)


def send(numbers: range) -> None:
    with app.open():
        app.schema_manager.apply_schema()
        for number in numbers:
            lock = str(number % latency.LIMIT) if "BENCH_LIMITED" in os.environ else None
            work.configure(lock=lock).defer(number=number)
