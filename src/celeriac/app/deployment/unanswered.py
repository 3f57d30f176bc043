"""The stores that a start check could not ask. A process goes ahead without them, but `check` must name them."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_titles: ContextVar[list[str] | None] = ContextVar("unanswered", default=None)


@contextmanager
def collecting_unanswered() -> Iterator[list[str]]:
    """Yield a list that gets the title of each store that the block could not ask, such as "broker"."""
    titles: list[str] = []
    token = _titles.set(titles)
    try:
        yield titles
    finally:
        _titles.reset(token)


def note_unanswered(title: str) -> None:
    """Report that a check has passed only because it could not ask a store."""
    titles = _titles.get()
    if titles is not None and title not in titles:
        titles.append(title)


def describe_unanswered(titles: list[str]) -> str:
    """Return a sentence about what was not checked."""
    return f"the {' and the '.join(titles)} could not be asked what would refuse a process"
