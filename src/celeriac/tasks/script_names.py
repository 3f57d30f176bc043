"""A warning for a task that is defined in `__main__`, which Celery names after the app instead of its module."""

import sys
from functools import cache
from pathlib import Path

from celery import Task

from celeriac.events import emit


@cache
def warn_of_script_name(task: Task) -> None:
    """Warn, once for each task, if a worker that imports the script would give it another name."""
    app = task.app
    function = type(task).__name__
    script = vars(sys.modules["__main__"])
    if task.name != app.gen_task_name(function, "__main__"):
        return
    # In these cases, the script runs the task itself.
    if app.conf.task_always_eager or app.current_worker_task is not None:
        return
    module = script["__spec__"].name if script.get("__spec__") else Path(script.get("__file__", "")).stem
    if task.name != f"{module}.{function}":
        emit("app", "app.task_in_script", task=task.name)
