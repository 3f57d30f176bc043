"""The tutorial's tasks."""

import os
from pathlib import Path
from urllib.request import urlopen

import celeriac

LEDGER = Path(__file__).with_name("ledger.txt")


@celeriac.task
def write_down(what: object) -> int:
    """Append a line to the ledger and return its length in bytes."""
    line = f"{what}\n".encode()
    ledger = os.open(LEDGER, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    try:
        # Use a single write in append mode, so that lines from different workers never interleave.
        return os.write(ledger, line)
    finally:
        os.close(ledger)


@celeriac.task
def count_primes(below: int) -> int:
    """Count the primes below a number, the slow way."""
    return sum(
        all(number % divisor for divisor in range(2, int(number**0.5) + 1)) for number in range(2, below)
    )


@celeriac.task
def ask(url: str) -> str:
    """Return a web service's response. `urlopen` raises an OSError while the service is unavailable."""
    with urlopen(url, timeout=10) as answer:  # noqa: S310 - the tutorial's own service
        return str(answer.read().decode())


@celeriac.task
def add_prices(prices: list[str]) -> float:
    """Add prices like "12.50"."""
    return round(sum(map(float, prices)), 2)
