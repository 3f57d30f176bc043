"""The result class of Celeriac's apps."""

from __future__ import annotations

import time
from functools import partial
from typing import Any


class TimeoutObservingResult:
    """An `AsyncResult` mixin whose timeout also covers reading the earlier tasks of a chain.

    Celery reads them before it asks the backend to wait, and the backend then does not know the timeout.
    """

    parent: Any

    def get(self, timeout: float | None = None, *args: Any, **options: Any) -> Any:
        """Wait for the task, and return its value or raise its exception."""
        base: Any = super()
        get = partial(base.get, timeout, *args, **options)
        if timeout is None or self.parent is None:
            return get()
        from celeriac.backends.base import waiting_until  # noqa: PLC0415 - slow to import for a sender

        with waiting_until(time.monotonic() + timeout):
            return get()

    wait = get


def bound_result_timeouts(app: Any) -> None:
    """Add `TimeoutObservingResult` to an app's result class."""
    stock = app.AsyncResult
    if not issubclass(stock, TimeoutObservingResult):
        app.AsyncResult = type(
            stock.__name__, (TimeoutObservingResult, stock), {"__module__": stock.__module__}
        )
