"""Notes what a task assigns in `request.args` and `request.kwargs`, so that an automatic retry keeps it.

A comparison cannot show that, because the task may assign the very list that it has changed in place.
"""

from collections.abc import Mapping
from typing import Any, override

from celeriac.protocols import BoundTask, TaskRequest

_WATCHED_FIELD = "celeriac_watched_arguments"


class _WatchedArgs(list[object]):
    assigned: frozenset[object] = frozenset()

    @override
    def __setitem__(self, position: Any, value: Any) -> None:
        super().__setitem__(position, value)
        positions = range(len(self))[position]
        self.assigned = self.assigned.union(positions if isinstance(positions, range) else [positions])

    @override
    def __reduce__(self) -> tuple[object, ...]:
        return list, (list(self),)


class _WatchedKwargs(dict[str, object]):
    assigned: frozenset[object] = frozenset()

    @override
    def __setitem__(self, name: str, value: object) -> None:
        super().__setitem__(name, value)
        self.assigned |= {name}

    @override
    def update(self, *others: Any, **values: object) -> None:
        for name, value in dict(*others, **values).items():
            self[name] = value

    @override
    def __reduce__(self) -> tuple[object, ...]:
        return dict, (dict(self),)


def watch_assignments(task: BoundTask) -> None:
    """Give a task's request equal arguments that note what is assigned in them."""
    if "yaml" in (task.serializer, task.app.conf.result_serializer):
        return  # It cannot write a subclass.
    request = task.request
    if type(request.args) is list:
        request.args = _WatchedArgs(request.args)
    if type(request.kwargs) is dict:
        request.kwargs = _WatchedKwargs(request.kwargs)
    vars(request)[_WATCHED_FIELD] = request.args, request.kwargs


def without_assigned(
    request: TaskRequest, args: Mapping[int, object], kwargs: Mapping[str, object]
) -> tuple[Mapping[int, object], Mapping[str, object]]:
    """Return the arguments, by position and by name, that the task has not assigned in its request."""
    if _WATCHED_FIELD not in vars(request):
        return args, kwargs
    watched_args, watched_kwargs = vars(request)[_WATCHED_FIELD]
    return _unassigned(args, request.args, watched_args), _unassigned(kwargs, request.kwargs, watched_kwargs)


def _unassigned[Key](given: Mapping[Key, object], current: object, watched: object) -> Mapping[Key, object]:
    if current is not watched:
        return {}
    assigned = watched.assigned if isinstance(watched, _WatchedArgs | _WatchedKwargs) else ()
    return {key: value for key, value in given.items() if key not in assigned}
