"""Conditional updates of one versioned document. Functions raise `CoordinationError` during an outage."""

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from itertools import count, islice

from celeriac.coordination.protocol import ABSENT, Coordination

#: A store deletes a document by letting it expire.
AT_ONCE = timedelta(milliseconds=1)


class WriteConflict(Exception):
    """Another process has written the document during every attempt to update it."""


def update_document[Value: bytes | None](
    store: Coordination,
    key: str,
    change: Callable[[bytes | None], Value],
    ttl: timedelta | None = None,
    *,
    max_attempts: int | None = None,
) -> Value:
    """Replace a document's value with `change(value)`, and start again if another process writes it in between.

    Args:
        change: Receives None for a missing document, and returns None to leave the document as it is.
        ttl: The time until the written document expires, or None for no expiry.
        max_attempts: None for no limit.

    Returns:
        The last result of `change`.

    Raises:
        WriteConflict: After `max_attempts`.
    """
    for _ in islice(count(), max_attempts):
        current, version = store.load_document(key) or (None, ABSENT)
        value = change(current)
        if value is None or store.compare_and_swap(key, version, value, ttl) != ABSENT:
            return value
    raise WriteConflict(key)


def delete_document(store: Coordination, key: str) -> None:
    """Empty a document, and let it expire."""
    update_document(store, key, lambda _: b"", AT_ONCE)


def overwrite_document(store: Coordination, key: str, value: bytes, ttl: timedelta | None = None) -> None:
    """Replace a document's value, unless another process writes it at the same moment."""
    with suppress(WriteConflict):
        update_document(store, key, lambda _: value, ttl, max_attempts=1)
