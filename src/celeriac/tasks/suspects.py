"""Keeps the tasks that may have killed a worker apart from each other. See `celeriac.worker.run_ids`."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from celeriac.errors import NotNow
from celeriac.system.worker_locks import SUSPECT_LOCK

#: The entries of a redelivered request's `delivery_info`: its run id, and whether it must take turns.
RUN_ID = "run_id"
IS_SUSPECT = "is_suspect"
_LONGEST_WAIT_S = 30


@contextmanager
def taking_turns(deferrals: int) -> Iterator[None]:
    """Run the block as this worker's only suspect.

    Raises:
        NotNow: If another one is running. The task then occupies no slot, and any worker can take it.
    """
    if not SUSPECT_LOCK.acquire():
        wait = timedelta(seconds=min(1 + deferrals, _LONGEST_WAIT_S))
        raise NotNow(
            "FLOW-041",
            "It was running when a worker died, and is waiting for another such task to end.",
            wait=wait,
            fix="wait; a worker runs one of these tasks at a time, to find the one that kills it",
        )
    try:
        yield
    finally:
        SUSPECT_LOCK.release()
