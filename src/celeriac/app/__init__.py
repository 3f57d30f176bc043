"""The app factory, which connects Celeriac's components to `celery.Celery`.

It takes a plan and, optionally, an existing app. It returns an ordinary Celery app with production settings, dead
letters, and the plan's queues, routes and schedules. Settings that the application has configured itself always
take precedence.
"""

from contextlib import suppress

from celeriac.lazy_names import loaded_names
lazy from celeriac.app.setup.adoption import adopt
lazy from celeriac.app.setup.factory import create_app
lazy from celeriac.app.setup.loading import load_app
lazy from celeriac.app.setup.preloading import preload
lazy from celeriac.flow.throttling.breaker_context import breaker
lazy from celeriac.runtime import add_hooks

# A first send loads modules that need this one, such as redis-py. Python refuses to load it once the main thread has
# ended, so a send from another thread or from `atexit` would fail.
with suppress(RuntimeError):
    import concurrent.futures.thread  # noqa: F401

__dir__ = loaded_names(globals())

__all__ = ["add_hooks", "adopt", "breaker", "create_app", "load_app", "preload"]
