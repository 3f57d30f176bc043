"""The released import path of the retry helpers."""

from celeriac.tasks.backoff import exception_classes, is_retry_logged, next_delay
from celeriac.tasks.outcomes import ProcessDied
from celeriac.tasks.running import wrap_task_run

__all__ = [
    "Died",
    "ProcessDied",
    "exception_classes",
    "guard",
    "is_announced",
    "is_retry_logged",
    "next_delay",
    "wrap_task_run",
]


# The names of earlier releases.
Died = ProcessDied
guard = wrap_task_run
is_announced = is_retry_logged
