"""One module per benchmarked system. Each defines the same three tasks and functions to send them.

`noop` records its completion and returns its number. `load` also takes a text payload, and `nap` first
sleeps for 50 ms.

Every module has `connect()` and `one_by_one(kind, arguments)`. Systems that can send in bulk also have
`in_bulk(kind, arguments)`. Celery and Celeriac have `as_group(kind, arguments)`, and Celeriac has
`over_queues(kind, arguments)`.

Environment variables:
    BENCH_REDIS: The Redis URL, without a database number.
    BENCH_STORED: "1" if results are stored.
    BENCH_TICKS: The directory for completion counters.
    BENCH_NAPPERS: The number of concurrent `nap` tasks per process, or "" when measuring short tasks.
"""

import os

# The duration of a `nap` task.
NAP_S = 0.050
# Messages per bulk send.
BULK = 500


def redis_url(database: int) -> str:
    """Return the URL of a database on the run's Redis server."""
    return f"{os.environ['BENCH_REDIS']}/{database}"


def stores() -> bool:
    """Return whether results are stored."""
    return os.environ["BENCH_STORED"] == "1"


def slots(default: int) -> int:
    """Return a worker process's concurrency: BENCH_NAPPERS if it is set, and otherwise `default`."""
    return int(os.environ["BENCH_NAPPERS"] or default)
