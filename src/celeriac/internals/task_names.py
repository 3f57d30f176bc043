"""Records the tasks that Celery drops because another one has their name. It only warns of them, privately."""

from collections.abc import Callable
from typing import Any

from celery import Celery

#: A decorated function, or the instance of a task class.
type Function = Callable[..., object]

_NAMESAKES = "celeriac_namesakes"


def record_namesakes(app: Celery) -> None:
    """Make an app remember each function that it is given under the name of another."""
    if _NAMESAKES in vars(app):
        return
    namesakes = vars(app)[_NAMESAKES] = []
    kind: Any = app.__class__

    def record(task: Function, function: Function, name: str) -> None:
        namesakes.append((name, _function_of(task), function))
        kind._warn_if_duplicate_task_name(app, task, function, name)

    def register_task(task: Any, **options: Any) -> Any:
        earlier = dict(app.tasks)
        registered = kind.register_task(app, task, **options)
        if (replaced := earlier.get(registered.name)) is not None:
            namesakes.append((registered.name, _function_of(replaced), _function_of(registered)))
        return registered

    vars(app).setdefault("register_task", register_task)
    vars(app)["_warn_if_duplicate_task_name"] = record


def _function_of(task: Function) -> Function:
    return getattr(task, "_decorated_fun", None) or task


def namesakes_of(app: Celery) -> list[tuple[str, Function, Function]]:
    """Return the name, the earlier function and the later one, for each time that the app was given a used name."""
    return list(vars(app).get(_NAMESAKES, ()))
