"""Prepares the tasks of a `call`, so that sending them again produces the same messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from uuid import UUID, uuid5

from celery.canvas import group, maybe_signature

from celeriac.compat.celery import CHAIN, CHORD
from celeriac.message import TaskMessage, wire

#: Which tasks make up a result: the position of one, or a list for a group.
Layout = int | list["Layout"]


def map_layout(layout: Layout, function: Callable[[int], Any]) -> Any:
    """Return the layout with each position replaced by what `function` returns for it."""
    return function(layout) if isinstance(layout, int) else [map_layout(part, function) for part in layout]


class _StableChord(CHORD):
    """A chord that keeps its group id. Celery chooses a random one for a chord inside another workflow."""

    def clone(self, *args: Any, **kwargs: Any) -> Any:
        copy = super().clone(*args, **kwargs)  # type: ignore[no-untyped-call]
        copy.__class__ = _StableChord
        return copy

    def freeze(self, *args: Any, **kwargs: Any) -> Any:
        self.kwargs["header"] = group(list(self.tasks), app=self.app, task_id=self.id)
        return super().freeze(*args, **kwargs)  # type: ignore[no-untyped-call]


class Workflow:
    """A copy of a signature, whose ids derive from a key. Raises `ValueError` if it cannot be called.

    Attributes:
        tasks: Its tasks in the order in which they are awaited. A task follows those that it depends on. The last
            member of a group comes first, because the others have usually finished by the time it has.
    """

    def __init__(self, signature: Any, key: str) -> None:
        self.tasks: list[Any] = []
        self._key, self._groups = key, 0
        self.signature, self.layout = self._copy(signature)
        self.children = wire.Children(key, len(self.tasks))

    def address_to(self, caller: wire.Caller) -> None:
        """Make the tasks report to a caller. Only those in the layout store their values."""
        wanted: set[int] = set()
        map_layout(self.layout, wanted.add)
        for position, task in enumerate(self.tasks):
            TaskMessage(headers=task.options["headers"]).caller = caller._replace(
                wants_value=position in wanted
            )

    def _copy(self, original: Any) -> tuple[Any, Layout]:
        if not isinstance(original, dict) or "task" not in original:
            raise ValueError(f"it needs signatures, and got {type(original).__name__}")
        part = maybe_signature(original, clone=True)
        if part.id is not None:
            raise ValueError(f"{part.task} has a task id of its own")
        if isinstance(part, CHAIN):
            return part, self._copy_steps(part)
        if isinstance(part, group):
            part.kwargs["tasks"], layout = self._copy_members(part)
            return part, layout
        if isinstance(part, CHORD):
            part.__class__ = _StableChord
            part.kwargs["header"], _ = self._copy_members(part)
            part.kwargs["body"], layout = self._copy(part.body)
            return part, layout
        message = TaskMessage(headers=dict(part.options.get("headers") or {}))
        part.id = wire.child_id(self._key, len(self.tasks))
        message.once = f"call:{part.id}"
        self.tasks.append(part.set(headers=message.headers))
        return part, len(self.tasks) - 1

    def _copy_members(self, part: Any) -> tuple[list[Any], Layout]:
        self._groups += 1
        part.options["task_id"] = str(uuid5(UUID(self._key), f"group {self._groups}"))
        copies = [self._copy(member) for member in reversed(list(part.tasks))][::-1]
        return [member for member, _ in copies], [layout for _, layout in copies]

    def _copy_steps(self, chain: Any) -> Layout:
        steps: list[Any] = []
        for step in chain.tasks:
            # Celery would create this chord when it sends the chain.
            follows_group = steps and isinstance(steps[-1], group)
            steps.append(steps.pop() | step if follows_group else step)
        if not steps:
            raise ValueError("a chain has no tasks")
        copies = [self._copy(step) for step in steps]
        chain.kwargs["tasks"] = [step for step, _ in copies]
        return copies[-1][1]
