"""Celeriac. The plan selects the `asyncio` executor."""

import celeriac
from benchmarks import coroutines

app = celeriac.create_app()


@app.task(name="work")
async def work(number: int) -> int:
    return await coroutines.work(number)


def send(numbers: range) -> None:
    celeriac.send_many(work.s(number) for number in numbers)
