"""The app factory, which connects Celeriac's components to `celery.Celery`.

It takes a plan and, optionally, an existing app. It returns an ordinary Celery app with production settings, dead
letters, and the plan's queues, routes and schedules. Settings that the application has configured itself always
take precedence.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from celeriac.app.adoption import adopt
    from celeriac.app.factory import create_app
    from celeriac.app.loading import load_app
    from celeriac.flow.throttling.breaker_context import breaker
    from celeriac.runtime import add_hooks

__all__ = ["add_hooks", "adopt", "breaker", "create_app", "load_app"]

_EXPORT_MODULES = {
    "add_hooks": "celeriac.runtime",
    "adopt": "celeriac.app.adoption",
    "breaker": "celeriac.flow.throttling.breaker_context",
    "create_app": "celeriac.app.factory",
    "load_app": "celeriac.app.loading",
}


def __getattr__(name: str) -> Any:
    # Import each name on first use, so that `adopt` stays cheap.
    if name not in _EXPORT_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_EXPORT_MODULES[name]), name)
