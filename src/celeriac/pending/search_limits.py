"""Limits on how much a search of the broker reads.

Brokers have no index of task ids, so a search reads message after message, one bounded page at a time. A command or an
action reads to the end. A view that is refreshed automatically sets a limit with `limit_searches`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import msgspec

from celeriac.errors import BrokerError

#: A page ends with the message that makes it this large.
PAGE_BYTES = 2**20
#: A larger message counts as several, so that a limit also bounds the bytes.
_BYTES_PER_MESSAGE = 2048


class SearchStopped(BrokerError):
    """A search has reached its limit, so it proves nothing about the remaining messages."""


class SearchLimit(msgspec.Struct):
    """The number of messages that each search in a block may read, and the number that all of them have read."""

    messages: int
    read: int = 0


_limit: ContextVar[SearchLimit | None] = ContextVar("celeriac_search_limit", default=None)


@contextmanager
def limit_searches(messages: int) -> Iterator[SearchLimit]:
    """Make each search in the block raise `SearchStopped` once it has read more than this many messages."""
    limit = SearchLimit(messages)
    token = _limit.set(limit)
    try:
        yield limit
    finally:
        _limit.reset(token)


class SearchMeter:
    """Counts what one search reads. Each message counts as at least `weight`."""

    def __init__(self, weight: int = 1) -> None:
        self._weight = weight
        self._limit = _limit.get()
        self._messages = self._cost = 0

    def add_page(self, messages: int, size_bytes: int = 0) -> None:
        """Count a page that has been read."""
        cost = max(messages * self._weight, size_bytes // _BYTES_PER_MESSAGE)
        self._messages += messages
        self._cost += cost
        if self._limit is not None:
            self._limit.read += cost

    def check(self) -> None:
        """Raise `SearchStopped` if the search may not read another page."""
        if self._limit is not None and self._cost > self._limit.messages:
            raise search_stopped_error(self._messages)


def search_stopped_error(messages: int) -> SearchStopped:
    """Build the error for a search that has ended after this many messages."""
    return SearchStopped(
        "BROKER-690",
        f"the search stopped after {messages:,} messages, to limit the load on the broker.",
        fix="narrow the search, or run `celeriac why TASK_ID`, which searches all messages",
    )
