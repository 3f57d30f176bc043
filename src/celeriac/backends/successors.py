"""The first and last tasks of a canvas, and those that will not run because an earlier task has failed."""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from celery.canvas import Signature, group, maybe_signature

from celeriac.internals.celery import CHAIN, CHORD
from celeriac.message import TaskMessage

#: Keeps the header far below RabbitMQ's frame size.
_MAX_LISTED = 200


class DownstreamTask(NamedTuple):
    """A task whose result depends on another one, with its position in a chord or group if it has one."""

    task_id: str
    group_id: str | None = None
    group_index: int | None = None


def first_tasks_of_canvas(signature: Signature) -> list[Signature]:
    """Return the tasks that a signature sends first. Changing one of them changes the signature."""
    if isinstance(signature, CHAIN):
        signature.tasks = _as_signatures(signature.tasks)
        return first_tasks_of_canvas(signature.tasks[0]) if signature.tasks else []
    if isinstance(signature, CHORD) and not isinstance(signature.tasks, list | tuple):
        return first_tasks_of_canvas(signature.tasks)
    if isinstance(signature, CHORD | group):
        signature.tasks = _as_signatures(signature.tasks)
        return [first for task in signature.tasks for first in first_tasks_of_canvas(task)]
    return [signature]


def last_tasks_of_canvas(signature: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the tasks whose results make up the result of a signature, which may be a plain dict."""
    kind, parts = signature.get("subtask_type"), signature.get("kwargs") or {}
    if kind == "group":
        for member in parts["tasks"]:
            yield from last_tasks_of_canvas(member)
    elif kind == "chain" and parts["tasks"]:
        yield from last_tasks_of_canvas(parts["tasks"][-1])
    elif kind == "chord" and parts.get("body") is not None:
        yield from last_tasks_of_canvas(parts["body"])
    else:
        yield signature


def all_tasks_of_canvases(signatures: object) -> Iterator[Mapping[str, Any]]:
    """Yield every task of a signature or a list of them, with the chain steps that it would pass on."""
    pending = [signatures]
    while pending:
        step = pending.pop()
        if isinstance(step, list | tuple):
            # With a lazy group, `+=` would turn the list into one of Celery's lazy lists.
            pending.extend(step)
        elif isinstance(step, Mapping) and isinstance(options := step.get("options"), Mapping):
            pending.append(options.get("chain"))
            if not step.get("subtask_type"):
                yield step
            elif isinstance(parts := step.get("kwargs"), Mapping):
                pending += map(parts.get, ("tasks", "header", "body"))


def add_downstream_tasks_header(headers: dict[str, object], body: object) -> None:
    """List the rest of a task's chain in a header, for a worker that refuses to deserialize the body."""
    chain = body[2].get("chain") if isinstance(body, tuple) else None
    if not chain:
        return
    # Celery stores a chain in reverse, so the tasks that callers wait for come first.
    options = (task["options"] for step in chain for task in last_tasks_of_canvas(step))
    successors = [
        DownstreamTask(str(option["task_id"]), option.get("group_id"), option.get("group_index"))
        for option in options
        if option.get("task_id")
    ]
    TaskMessage(headers=headers).successors = json.dumps(
        [headers["id"], successors[:_MAX_LISTED]], default=str
    )


def read_downstream_tasks_header(headers: Mapping[str, object]) -> list[DownstreamTask]:
    """Return the tasks that `add_downstream_tasks_header` listed. A malformed or inherited header lists none."""
    try:
        task_id, rows = json.loads(TaskMessage(headers=dict(headers)).successors or "")
        return [DownstreamTask(*row) for row in rows[:_MAX_LISTED]] if task_id == headers["id"] else []
    except KeyError, TypeError, ValueError, RecursionError:
        return []


def _as_signatures(tasks: Iterable[Any]) -> list[Signature]:
    # The members of a deserialized signature are plain dicts.
    return [maybe_signature(task) for task in tasks]
