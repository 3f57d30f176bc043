"""The listener that all Redis result backends of an app share in one process."""

import weakref

from celery import Celery

from celeriac.connections.redis_listener import ResultListener
from celeriac.system.forks import ProcessLocal
lazy from celeriac.backends.redis.backend import RedisBackend

_listeners: ProcessLocal[weakref.WeakKeyDictionary[Celery, dict[str, ResultListener]]] = ProcessLocal(
    weakref.WeakKeyDictionary
)


def listener_for(backend: RedisBackend) -> ResultListener:
    """Return this process's listener for the server of a Redis result backend, which may be Celery's own."""
    # The app's settings can add credentials, or the name of a master, to the URL.
    listeners, url = _listeners.get().setdefault(backend.app, {}), str(backend.url)
    return listeners.get(url) or listeners.setdefault(url, ResultListener(backend.client.connection_pool))
