"""The app factory, which connects Celeriac's components to `celery.Celery`.

It takes a plan and, optionally, an existing app. It returns an ordinary Celery app with production settings, dead
letters, and the plan's queues, routes and schedules. Settings that the application has configured itself always
take precedence.
"""

from celeriac.lazy_names import loaded_names
lazy from celeriac.app.setup.adoption import adopt
lazy from celeriac.app.setup.factory import create_app
lazy from celeriac.app.setup.loading import load_app
lazy from celeriac.app.setup.preloading import preload
lazy from celeriac.flow.throttling.breaker_context import breaker
lazy from celeriac.runtime import add_hooks

__dir__ = loaded_names(globals())

__all__ = ["add_hooks", "adopt", "breaker", "create_app", "load_app", "preload"]
