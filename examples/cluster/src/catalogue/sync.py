"""Downloads price lists. The plan configures the retries and a circuit breaker shared by all workers."""

import os
from urllib.request import urlopen

import celeriac
from catalogue.rows import folder

_WITHIN_S = 10


@celeriac.task(name="catalogue.sync.fetch")
def fetch(supplier: str) -> str:
    """Download a supplier's price list and return its file name.

    Raises:
        OSError: If the download fails.
    """
    with urlopen(f"{os.environ['SUPPLIERS_URL']}/{supplier}.csv", timeout=_WITHIN_S) as answer:
        (folder("lists") / f"{supplier}.csv").write_bytes(answer.read())
    return f"{supplier}.csv"
