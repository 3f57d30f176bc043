"""Tools for testing a project's tasks.

`bench` connects an app to a temporary broker, runs its tasks, and records what was sent, retried and dead-lettered.
The pytest plugin provides the same as fixtures.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from celeriac.testing.expect import DeadLetter, Expect, ExpectLetters
    from celeriac.testing.harness import Harness, Mode, bench
    from celeriac.testing.journal import RetriedTask, SentTask


__all__ = [
    "DeadLetter",
    "Expect",
    "ExpectLetters",
    "Harness",
    "Mode",
    "RetriedTask",
    "SentTask",
    "bench",
]

_MODULES = {
    "Harness": "harness",
    "DeadLetter": "expect",
    "Expect": "expect",
    "ExpectLetters": "expect",
    "Mode": "harness",
    "RetriedTask": "journal",
    "SentTask": "journal",
    "bench": "harness",
}


def __getattr__(name: str) -> Any:
    # Every pytest run loads the plugin in this package, so Celery is only imported when a test needs it.
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
