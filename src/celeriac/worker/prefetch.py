"""The prefetch count of a worker that may hold only one task for each slot."""

import time
from collections.abc import Callable
from typing import Any, override

from kombu.common import QoS

#: How long a worker holds tasks that are not due, before it fetches others in their place.
_RAISE_AFTER_S = 2.0


class SteadyQoS(QoS):
    """A prefetch count that ignores delayed tasks which start almost at once.

    Celery adds one to the count for each task that has an ETA, such as a retry, until that task is due. Celeriac's
    transports deliver it less than a second early, so the additional message would wait for a busy slot.

    Args:
        qos: Celery's own counter.
        planned_count: Returns the count for the pool's current size.
    """

    def __init__(self, qos: QoS, planned_count: Callable[[], int]) -> None:
        super().__init__(qos.callback, qos.value)  # type: ignore[no-untyped-call]
        self._planned_count = planned_count
        self._raised_at = 0.0

    @override
    def increment_eventually(self, n: int = 1) -> Any:
        """Raise the count, and record when it first exceeds the planned one."""
        if self.value <= self._planned_count():
            self._raised_at = time.monotonic()
        return super().increment_eventually(n)  # type: ignore[no-untyped-call]

    @override
    def update(self) -> Any:
        """Apply the count. The event loop calls this for as long as the count differs from the applied one."""
        if time.monotonic() - self._raised_at >= _RAISE_AFTER_S:
            return super().update()  # type: ignore[no-untyped-call]
        return self.set(min(self.value, self._planned_count()))  # type: ignore[no-untyped-call]
