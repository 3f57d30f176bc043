"""The listener that all Redis result backends of an app share in one process."""

import weakref
from typing import Any

from celeriac.connections.redis_listener import ResultListener
from celeriac.system.forks import ProcessLocal

_listeners: ProcessLocal[weakref.WeakKeyDictionary[Any, dict[str, ResultListener]]] = ProcessLocal(
    weakref.WeakKeyDictionary
)


def listener_for(backend: Any) -> ResultListener:
    """Return this process's listener for the server of a Redis result backend, which may be Celery's own."""
    # The app's settings can add credentials, or the name of a master, to the URL.
    listeners, url = _listeners.get().setdefault(backend.app, {}), str(backend.url)
    return listeners.get(url) or listeners.setdefault(url, ResultListener(backend.client.connection_pool))
