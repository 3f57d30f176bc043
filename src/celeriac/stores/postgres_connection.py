"""A psycopg connection with a client-side timeout, which also covers a frozen or unreachable server."""

from __future__ import annotations

import sys
import time
from collections.abc import Generator
from typing import Any

import psycopg

from celeriac.polling import wait_until_readable


class TimeoutConnection(psycopg.Connection[Any]):
    """A connection that closes and raises `OperationalError` if the server does not respond within `timeout_s`."""

    timeout_s = 10.0

    def notifies(self, *, timeout: float | None = None, **options: Any) -> Generator[psycopg.Notify]:
        if timeout and "eventlet" in sys.modules:
            # psycopg does not yield to eventlet while it waits, so a listener would stop every other green thread.
            wait_until_readable([self.fileno()], timeout)
            timeout = 0
        return super().notifies(timeout=timeout, **options)

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("timeout") is not None:
            # The caller is waiting for notifications and has its own timeout.
            return super().wait(gen, *args, **kwargs)
        try:
            return super().wait(_with_deadline(gen, time.monotonic() + self.timeout_s), *args, **kwargs)
        except _NoAnswerError:
            self.pgconn.finish()
            raise psycopg.OperationalError(f"no answer within {self.timeout_s:.3g} s") from None


class _NoAnswerError(Exception):
    pass


def _with_deadline(steps: Generator[Any, Any, Any], deadline: float) -> Generator[Any, Any, Any]:
    """Wrap psycopg's wait generator with a deadline. psycopg resumes it with 0 several times a second while idle."""
    try:
        wanted = next(steps)
        while True:
            ready = yield wanted
            if not ready and time.monotonic() > deadline:
                raise _NoAnswerError
            wanted = steps.send(ready)
    except StopIteration as done:
        return done.value
