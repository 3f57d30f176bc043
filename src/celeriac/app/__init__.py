"""The app factory, which connects Celeriac's components to `celery.Celery`.

It takes a plan and, optionally, an existing app. It returns an ordinary Celery app with production settings, dead
letters, and the plan's queues, routes and schedules. Settings that the application has configured itself always
take precedence.
"""

from __future__ import annotations

from celeriac.app.factory import adopt, create_app
from celeriac.app.loading import load_app
from celeriac.flow.throttling.breaker_context import breaker
from celeriac.runtime import add_hooks

__all__ = ["add_hooks", "adopt", "breaker", "create_app", "load_app"]
