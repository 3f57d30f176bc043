"""Lets an app take part in a purge that Celery asks of a channel, as `celery purge` and `app.control.purge()` do."""

from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakSet

if TYPE_CHECKING:
    from celery import Celery
    from kombu.transport.virtual import Channel


class PurgeObserver(Protocol):
    """Acts before and after a queue is purged. A newer app has a higher `number`."""

    app: Celery
    number: int

    def uses_broker(self, channel: Channel) -> bool:
        """Return whether a channel belongs to the app's broker."""

    def around_purge(self, channel: Channel, queue: str) -> AbstractContextManager[int]:
        """Return the context in which a channel purges a queue. Its value corrects the channel's count."""


#: A channel does not know its app, so each app has an observer here for as long as it exists.
PURGE_OBSERVERS: WeakSet[PurgeObserver] = WeakSet()
#: The app whose `control.purge()` is running.
PURGING_APP: ContextVar[Celery | None] = ContextVar("celeriac-purging-app", default=None)


class ObservedPurgeMixin:
    """For a channel that is a `driver.EditableChannel`, or that keeps the messages which it has fetched."""

    def queue_purge(self: Any, queue: str, **options: object) -> int:
        """Delete a queue's waiting messages, and return their number."""
        stock: Any = super()
        observer = _find_owner(self, queue)
        with nullcontext(0) if observer is None else observer.around_purge(self, queue) as correction:
            return correction + int(stock.queue_purge(queue, **options) or 0)


def _find_owner(channel: Channel, queue: str) -> PurgeObserver | None:
    """Choose among the apps of a broker: one that declares the queue, then the one that has asked, then the newest."""
    return max(
        (observer for observer in list(PURGE_OBSERVERS) if observer.uses_broker(channel)),
        key=lambda observer: (
            queue in observer.app.amqp.queues,
            observer.app is PURGING_APP.get(),
            observer.number,
        ),
        default=None,
    )
