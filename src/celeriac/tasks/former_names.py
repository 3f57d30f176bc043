"""The former names of renamed tasks.

Looking up a former name in `app.tasks` returns the renamed task, so signatures, schedules and policies follow a
rename. Iterating over `app.tasks` and the `in` operator see only current names.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from typing import Any

from celery import Celery
from kombu.message import Message

from celeriac.errors import AppError
from celeriac.internals.celery import task_registry


class _FormerNameLookup(dict[str, Any]):
    """A mixin for Celery's task registry. Only apps that have a renamed task use it."""

    current_names: dict[str, str]

    def __missing__(self, name: str) -> Any:
        if (current := self.current_names.get(name, "")) in self:
            return self[current]
        registry: Any = super()
        return registry.__missing__(name)

    def get(self, name: str, default: object = None) -> Any:
        try:
            return self[name]
        except KeyError:
            return default


@cache
def _with_lookup(registry_class: type) -> type:
    return type(registry_class.__name__, (_FormerNameLookup, registry_class), {})


def register_former_names(app: Celery, task: str, names: Iterable[str]) -> None:
    """Make each of `names` refer to a task, unless another task has that name."""
    registry = task_registry(app)
    registry_class: Any = type(registry)
    if not isinstance(registry, _FormerNameLookup):
        # The registry cannot be replaced, because tasks and the worker keep references to it.
        registry.__class__ = _with_lookup(registry_class)
        registry.current_names = {}
    registry.current_names.update((name, task) for name in names if name != task)


def former_names_of(app: Celery) -> Mapping[str, str]:
    """Return the current name for each former name of the app's tasks."""
    registry = app.tasks
    return registry.current_names if isinstance(registry, _FormerNameLookup) else {}


def validate_former_names(app: Celery) -> None:
    """Raise `AppError` unless each former name identifies exactly one task."""
    owners: dict[str, str] = {}
    for task in app.tasks.values():
        names = getattr(getattr(task, "policy", None), "former_names", None) or ()
        if isinstance(names, str) or not all(isinstance(name, str) and name for name in names):
            raise _invalid_name_error(
                task.name, "are not a list of task names", 'write former_names=["shop.old_name"]'
            )
        for name in names:
            if name == task.name:
                continue
            if name in app.tasks:
                raise _invalid_name_error(
                    task.name,
                    f'include "{name}", which is still a registered task',
                    f"delete the task {name}, or remove it from former_names",
                )
            if (owner := owners.setdefault(name, task.name)) != task.name:
                raise _invalid_name_error(
                    task.name,
                    f'include "{name}", which is also a former name of {owner}',
                    "list it for only one of them",
                )


def _invalid_name_error(task: str, problem: str, fix: str) -> AppError:
    return AppError("APP-070", f"the former names of {task} {problem}", at=f"the policy of {task}", fix=fix)


def add_strategies_for_former_names(app: Celery, strategies: dict[str, Callable[..., object]]) -> None:
    """Add a message handler for each former name to a consumer's `strategies`."""
    for former, current in former_names_of(app).items():
        if current in strategies and former not in app.tasks:
            strategies[former] = partial(_rename_and_handle, current, strategies[current])


def _rename_and_handle(
    name: str, handle: Callable[..., object], message: Message, body: Any, *args: object
) -> object:
    if body is None:
        # Copy the headers, because the signed original is kept for dead letters and deferrals.
        message.headers = {**message.headers, "task": name}
    else:  # Protocol 1 has the name in the body.
        body["task"] = name
    return handle(message, body, *args)
