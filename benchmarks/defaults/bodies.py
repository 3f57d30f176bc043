"""The task functions that every system runs. Each run records a distinct number with `tick`."""

import logging
import mmap
import os
import time
from functools import cache
from typing import Any

from benchmarks.harness.ticks import tick

CHAIN_LENGTH = 3
CHORD_SIZE = 20
RESULT_TIMEOUT_S = 60
#: How long `process_order` waits, as if for a database or an API.
_WAIT_S = float(os.environ.get("BENCH_WAIT_S", "0"))
#: How many lines of about 80 characters it logs.
_LOG_LINES = int(os.environ.get("BENCH_LOG_LINES", "0"))
_logger = logging.getLogger(__name__)

Order = dict[str, Any]


class TransientError(Exception):
    """The failure of a task's first attempt."""


def make_order(number: int) -> Order:
    """Return an argument that serializes to about 1 KB of nested JSON."""
    return {
        "number": number,
        "customer": {
            "id": 100_000 + number,
            "email": f"customer{number}@example.com",
            "address": {"street": "12 Market Street", "city": "Leeds", "postcode": "LS1 6DT"},
        },
        "lines": [
            {
                "sku": f"SKU-{line:05}",
                "quantity": line + 1,
                "price": 9.5 + line,
                "options": {"gift": line % 2 == 0, "tags": ["new", "sale"]},
            }
            for line in range(8)
        ],
    }


def expected_order_summary(order: Order) -> dict[str, int]:
    """Return the result that `process_order` is expected to store."""
    return {"number": order["number"], "items": sum(line["quantity"] for line in order["lines"])}


def process_order(order: Order) -> dict[str, int]:
    if _WAIT_S:
        time.sleep(_WAIT_S)
    for line in range(_LOG_LINES):
        _logger.info(
            "order %06d: line %02d is in stock, and has been reserved in the warehouse in Leeds",
            order["number"],
            line,
        )
    tick(order["number"])
    return expected_order_summary(order)


def increment(number: int) -> int:
    tick(number)
    return number + 1


def add_up(values: list[int], number: int) -> int:
    tick(number)
    return sum(values)


def fail_once(number: int) -> int:
    """Fail on the first attempt, and succeed on the second."""
    attempted = _attempt_flags()
    if not attempted[number]:
        attempted[number] = 1
        tick(number)
        raise TransientError(number)
    tick(number + 1)
    return number


@cache
def _attempt_flags() -> mmap.mmap:
    # Shared memory costs the same on every system, while some need a middleware to expose the attempt number.
    with open(os.environ["BENCH_ATTEMPTS"], "r+b") as file:  # noqa: PTH123
        return mmap.mmap(file.fileno(), 0)
