"""Shortens the life of idempotency keys whose messages cannot be sent again.

A key must outlast every process that may still publish its message, and a frozen process may do so at any time. A
sender therefore *releases* its keys only if it has recorded the send, and no other process has ever taken it over.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

from celeriac.message.task import TaskMessage

if TYPE_CHECKING:
    from celery import Celery


class IdempotencyKey(NamedTuple):
    """An idempotency key, and the queue to which its message was sent."""

    queue: str
    key: str


@runtime_checkable
class _KeyReleaser(Protocol):
    """`publish.Publisher`. An application can use another class of producer."""

    def release_keys(self, keys: Sequence[IdempotencyKey]) -> None: ...


_PUBLISHED: ContextVar[tuple[str, list[IdempotencyKey]] | None] = ContextVar("celeriac-keys", default=None)


def keys_of(messages: Sequence[TaskMessage], prefix: str) -> list[IdempotencyKey]:
    """Return those idempotency keys of the messages that start with `prefix`."""
    return [
        IdempotencyKey(message.queue, key)
        for message in messages
        if (key := message.once) and key.startswith(prefix)
    ]


@contextmanager
def noting_keys(prefix: str) -> Iterator[list[IdempotencyKey]]:
    """Collect the keys of one kind that the broker accepts in the block. An enclosing block does not see them.

    A message is left out if the spool or a permit queue may have a copy with the same key, because another process
    will publish that.
    """
    keys: list[IdempotencyKey] = []
    token = _PUBLISHED.set((prefix, keys))
    try:
        yield keys
    finally:
        _PUBLISHED.reset(token)


def note_published(messages: Sequence[TaskMessage]) -> None:
    """Add the keys of published messages to the current `noting_keys` block, if there is one."""
    if (noting := _PUBLISHED.get()) is not None:
        prefix, keys = noting
        keys += keys_of(messages, prefix)


def release_keys(app: Celery, keys: Sequence[IdempotencyKey]) -> None:
    """Release keys through a publisher from the app's pool. A failure of the broker is ignored."""
    if keys:
        with app.producer_or_acquire(None) as producer:
            if isinstance(producer, _KeyReleaser):
                producer.release_keys(keys)
