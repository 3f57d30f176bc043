"""Reports the steps and loop bodies that run again from their first line, because the task has waited inside them.

Nothing can tell whether those lines have a side effect, so this never fails a task.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple

from celeriac.events import emit
from celeriac.steps.runs.session import Session


class Repetition(NamedTuple):
    """A body that will run again. `body` is the name of its function, and `wait` is the full name of its wait."""

    task_id: str
    body: str
    wait: str


#: Called in the task's process whenever a task is suspended for a wait inside a body.
REPETITION_LISTENERS: list[Callable[[Repetition], None]] = []


def report_repetition(session: Session, wait: str) -> None:
    """Report the bodies around a wait for which the task is about to be suspended."""
    scopes = session.scopes()
    if not scopes or scopes[0].name != wait:  # It is the backoff of `retrying`, which is meant to repeat.
        return
    for scope in scopes:
        if scope.body is None:
            continue
        repetition = Repetition(session.message.id, _name_of(scope.body), wait)
        _log_once(session.task_name, repetition.body)
        for listener in REPETITION_LISTENERS:
            listener(repetition)


def _name_of(function: object) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__name__", type(function).__name__)


@cache
def _log_once(task: str, body: str) -> None:
    emit("tasks", "steps.body_repeats", task=task, body=body)
