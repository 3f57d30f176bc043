"""Refuses a workflow or a map whose JSON message would change the arguments of a task that has `pickle`.

A later step, a link and an item of a map travel inside the message of another task, whose worker must not unpickle.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

from celeriac.backends.successors import all_tasks_of_canvases
from celeriac.errors import SendingError
from celeriac.internals.celery import MAP_TASKS
from celeriac.message.pickled import survives_json
from celeriac.plan import policy_for
from celeriac.runtime import effective_task_policy, find_runtime

#: The name of a task, and the values of its arguments.
_Call = tuple[str, Iterable[Any]]


def require_intact_arguments(app: Any, name: str, body: tuple[Any, Any, Mapping[str, Any]]) -> None:
    """Raise `SendingError` if a message carries a call that needs pickle, and whose policy asks for it."""
    runtime = find_runtime(app)
    if runtime is None:
        return
    plan = runtime.plan
    for task, values in _carried_calls(name, body):
        # Reading the tasks would finalize the app.
        policy = effective_task_policy(plan, app, task) if app.finalized else policy_for(plan, task)
        if policy.pickle and not all(map(survives_json, values)):
            raise SendingError(
                "SEND-727",
                f"{task} has pickle = true, but this call of it travels as JSON inside the message of another task, "
                "and JSON cannot represent its arguments.",
                at=task,
                fix="pass lists instead of tuples, strings as the keys of dictionaries and ids instead of objects, "
                "or send the call by itself, with after= if it must wait for another task",
            ).ending_with("The message was not sent.")


def _carried_calls(name: str, body: tuple[Any, Any, Mapping[str, Any]]) -> Iterator[_Call]:
    args, kwargs, canvas = body
    if name in MAP_TASKS:
        yield _call_of(name, args, kwargs)
    pending = list(canvas.values())
    while pending:
        for signature in all_tasks_of_canvases(pending.pop()):
            task = signature.get("task")
            args = signature.get("args") or ()
            kwargs = signature.get("kwargs") or {}
            # Celery reports a malformed signature when its turn comes.
            if isinstance(task, str) and isinstance(args, list | tuple) and isinstance(kwargs, Mapping):
                yield _call_of(task, args, kwargs)
            pending += map(signature["options"].get, ("link", "link_error"))


def _call_of(name: str, args: Iterable[Any], kwargs: Mapping[str, Any]) -> _Call:
    mapped = kwargs.get("task")
    if name not in MAP_TASKS or not isinstance(mapped, Mapping):
        return name, chain(args, kwargs.values())
    items = kwargs.get("it") or ()
    if name == "celery.starmap":
        return mapped["task"], chain.from_iterable(items)
    return mapped["task"], items
