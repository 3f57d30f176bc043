"""Throughput under a concurrency limit that is never reached, with the servers on other hosts.

Each `with_` module has a function `send(numbers)`, which sends one task for each number.
"""

import time

from benchmarks.harness.ticks import tick

ROUND_TRIP_S = 0.002
TASK_S = 0.1
SLOTS = 16
LIMIT = 50


def work(number: int) -> None:
    """Wait as if for a database or an API."""
    time.sleep(TASK_S)
    tick(number)
