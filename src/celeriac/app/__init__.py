"""The app factory, which connects Celeriac's components to `celery.Celery`.

It takes a plan and, optionally, an existing app. It returns an ordinary Celery app with production settings, dead
letters, and the plan's queues, routes and schedules. Settings that the application has configured itself always
take precedence.
"""

from typing import TYPE_CHECKING

from celeriac.system.exports import lazy_exports

if TYPE_CHECKING:
    from celeriac.app.setup.adoption import adopt
    from celeriac.app.setup.factory import create_app
    from celeriac.app.setup.loading import load_app
    from celeriac.app.setup.preloading import preload
    from celeriac.flow.throttling.breaker_context import breaker
    from celeriac.runtime import add_hooks

__all__ = ["add_hooks", "adopt", "breaker", "create_app", "load_app", "preload"]

__getattr__ = lazy_exports(
    __name__,
    ".setup.adoption",
    "celeriac.runtime",
    ".setup.factory",
    ".setup.loading",
    ".setup.preloading",
    "celeriac.flow.throttling.breaker_context",
)
