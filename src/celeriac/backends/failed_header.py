"""Tells the errbacks of a chord's body which header tasks have failed. Celery only gives them the body's request."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

_ERRORS: ContextVar[Mapping[str, BaseException] | None] = ContextVar("celeriac_failed_header", default=None)


@contextmanager
def reporting_header_errors(errors: Mapping[str, BaseException]) -> Iterator[None]:
    """Make `header_errors` return these while a chord's errbacks are called."""
    token = _ERRORS.set(errors)
    try:
        yield
    finally:
        _ERRORS.reset(token)


def header_errors() -> Mapping[str, BaseException]:
    """Return the errors of the failing chord's header by task id.

    If a chain in the header has failed, each of its tasks has that error, because any of them may have raised it.
    """
    return _ERRORS.get() or {}
