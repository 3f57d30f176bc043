"""Tells the errbacks of a chord's body which header tasks have failed. Celery only gives them the body's request."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple


class HeaderFailure(NamedTuple):
    """The failure of a task in a chord's header.

    Attributes:
        is_last: Whether it has just completed the header. An earlier failure may already have been replayed.
    """

    error: BaseException
    is_last: bool


_FAILURES: ContextVar[Mapping[str, HeaderFailure] | None] = ContextVar("celeriac_failed_header", default=None)


@contextmanager
def reporting_header_failures(failures: Mapping[str, HeaderFailure]) -> Iterator[None]:
    """Set the failures that `header_failures` returns while a chord's errbacks are called."""
    token = _FAILURES.set(failures)
    try:
        yield
    finally:
        _FAILURES.reset(token)


def header_failures() -> Mapping[str, HeaderFailure]:
    """Return the failed header tasks of the chord whose errbacks are being called, by task id.

    If a chain in the header has failed, each of its tasks is listed, because any of them may have raised the error.
    """
    return _FAILURES.get() or {}
