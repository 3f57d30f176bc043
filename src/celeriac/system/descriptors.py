"""Spare file descriptors, with which a pool process can finish a task that has leaked all the others."""

import os
from contextlib import suppress

from celeriac.events import emit
from celeriac.system.posix import IS_POSIX

if IS_POSIX:
    import resource

#: Enough for the broker, the results and the coordination store. A SQLite connection takes three.
_SPARE_COUNT = 16


class DescriptorReserve:
    """A pool process connects on demand, so without a free descriptor it would retry storing an outcome forever.

    Attributes:
        is_spent: Whether this process has needed the reserve. It must then be replaced after its task.
    """

    def __init__(self) -> None:
        self.is_spent = False
        self._spares: list[int] = []

    def fill(self) -> None:
        """Open the spare descriptors, unless the limit is so low that every task would spend them."""
        if not _is_near_limit(3 * _SPARE_COUNT):
            self._spares = [os.open(os.devnull, os.O_RDONLY) for _ in range(_SPARE_COUNT)]

    def spend_if_needed(self, task: str) -> None:
        """Close the spare descriptors if a task has left the process with hardly any others."""
        if self._spares and _is_near_limit(_SPARE_COUNT):
            self.is_spent = True
            while self._spares:
                with suppress(OSError):
                    os.close(self._spares.pop())
            emit(
                "tasks",
                "task.files_exhausted",
                task=task,
                limit=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            )


def _is_near_limit(margin: int) -> bool:
    # The kernel assigns the lowest free number, so a high one is open only if all below it have been.
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        os.get_inheritable(limit - margin)
    except OSError, OverflowError:
        return 0 <= limit < margin
    return True


DESCRIPTORS = DescriptorReserve()
