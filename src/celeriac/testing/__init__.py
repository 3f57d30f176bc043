"""Tools for testing a project's tasks.

`bench` connects an app to a temporary broker, runs its tasks, and records what was sent, run, retried and
dead-lettered. The pytest plugin provides the same as fixtures.
"""

from typing import TYPE_CHECKING

from celeriac.system.exports import lazy_exports

if TYPE_CHECKING:
    from celeriac.testing.call_log import RanTask, RetriedTask, SentTask
    from celeriac.testing.expect import DeadLetter, Expect, ExpectLetters
    from celeriac.testing.harness import Harness, Mode, bench


__all__ = [
    "DeadLetter",
    "Expect",
    "ExpectLetters",
    "Harness",
    "Mode",
    "RanTask",
    "RetriedTask",
    "SentTask",
    "bench",
]

# Every pytest run loads the plugin in this package, so Celery is only imported when a test needs it.
__getattr__ = lazy_exports(__name__, ".call_log", ".expect", ".harness")
