"""Low-priority maintenance tasks."""

import time

import celeriac
from catalogue.rows import folder


@celeriac.task(name="catalogue.housekeeping.remove_old_lists")
def remove_old_lists(days: float = 30) -> int:
    """Delete price lists that were last fetched more than `days` ago, and return their count."""
    old = [each for each in folder("lists").iterdir() if each.stat().st_mtime < time.time() - days * 86_400]
    for each in old:
        each.unlink(missing_ok=True)
    return len(old)
