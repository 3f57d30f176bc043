"""Records the functions that Celery drops because another one has their name. It only warns of them, privately."""

from collections.abc import Callable
from typing import Any

from celery import Celery

type Function = Callable[..., object]

_NAMESAKES = "celeriac_namesakes"


def record_namesakes(app: Celery) -> None:
    """Make an app remember each function that it is given under the name of another."""
    if _NAMESAKES in vars(app):
        return
    namesakes = vars(app)[_NAMESAKES] = []

    def record(task: Any, function: Function, name: str) -> None:
        registered = getattr(task, "_decorated_fun", None)
        if registered is not None and registered is not function:
            namesakes.append((name, registered, function))
        kind: Any = type(task.app)
        kind._warn_if_duplicate_task_name(task.app, task, function, name)

    vars(app)["_warn_if_duplicate_task_name"] = record


def namesakes_of(app: Celery) -> list[tuple[str, Function, Function]]:
    """Return the name, the registered function and the dropped one, for each function that the app has dropped."""
    return list(vars(app).get(_NAMESAKES, ()))
