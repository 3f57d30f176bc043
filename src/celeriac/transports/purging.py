"""Lets an app take part in a purge that Celery asks of a channel, as `celery purge` and `app.control.purge()` do."""

from contextlib import AbstractContextManager, ExitStack
from typing import Any, Protocol
from weakref import WeakSet


class PurgeObserver(Protocol):
    """Acts before and after a queue is purged."""

    def around_purge(self, channel: Any, queue: str) -> AbstractContextManager[int]:
        """Return the context in which a channel purges a queue. The channel may belong to any broker.

        Its value is the number of messages that the observer has taken out of the queue.
        """


#: A channel does not know its app, so each app has an observer here for as long as it exists.
PURGE_OBSERVERS: WeakSet[PurgeObserver] = WeakSet()


class ObservedPurgeMixin:
    """For a channel that is a `driver.EditableChannel`, or that keeps the messages which it has fetched."""

    def queue_purge(self, queue: str, **options: Any) -> Any:
        """Delete a queue's waiting messages, and return their number."""
        stock: Any = super()
        with ExitStack() as observed:
            taken = sum(
                observed.enter_context(each.around_purge(self, queue)) for each in list(PURGE_OBSERVERS)
            )
            return taken + (stock.queue_purge(queue, **options) or 0)
