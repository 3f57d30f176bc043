"""One worker process runs 500 `async def` tasks at once. `python -m benchmarks.coroutines` measures it.

Each `with_` module has a function `send(numbers)`, which sends one task for each number.
"""

import asyncio

from benchmarks.harness.ticks import tick

AT_ONCE = 500
TASK_S = 0.5


async def work(number: int) -> int:
    """Wait as if for an API."""
    await asyncio.sleep(TASK_S)
    tick(number)
    return number
