"""Tools for testing a project's tasks.

`bench` connects an app to a temporary broker, runs its tasks, and records what was sent, run, retried and
dead-lettered. The pytest plugin provides the same as fixtures.
"""

from celeriac.lazy_names import loaded_names
lazy from celeriac.testing.call_log import RanTask, RetriedTask, SentTask
lazy from celeriac.testing.expect import DeadLetter, Expect, ExpectLetters
lazy from celeriac.testing.harness import Harness, Mode, bench

__dir__ = loaded_names(globals())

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
