"""Reads the remaining steps of a workflow from a task's message, without their arguments."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: The stage, task name, id and count of a `records.PlannedStep`.
Step = tuple[int, str, str | None, int]

_MAX_STEPS = 30


def upcoming_canvas_tasks(body: object) -> list[Step]:
    """Return the tasks that will be sent after this one succeeds. A malformed canvas gives an empty list."""
    canvas = body[2] if isinstance(body, (list, tuple)) and len(body) == 3 else None
    if not isinstance(canvas, dict) or not (canvas.get("chain") or canvas.get("chord")):
        return []
    steps: dict[tuple[int, str], Step] = {}
    try:
        # Celery stores the rest of a chain in reverse order.
        following = [*reversed((canvas.get("chain") or [])[-_MAX_STEPS:]), canvas.get("chord")]
        stage = 0
        for signature in filter(None, following):
            stage = _add_signature_steps(signature, stage, steps)
    except (TypeError, LookupError, AttributeError, RecursionError):
        return []
    return list(steps.values())[:_MAX_STEPS]


def _add_signature_steps(signature: Mapping[str, Any], stage: int, steps: dict[tuple[int, str], Step]) -> int:
    """Add a signature's tasks, starting at `stage`. Return the stage that follows them."""
    parts = signature.get("kwargs") or {}
    match signature.get("subtask_type"):
        case "chain":
            for part in parts["tasks"]:
                stage = _add_signature_steps(part, stage, steps)
            return stage
        case "group":
            return _add_group_member_steps(parts["tasks"], stage, steps)
        case "chord":
            stage = _add_group_member_steps(parts["header"], stage, steps)
            return _add_signature_steps(parts["body"], stage, steps) if parts.get("body") else stage
    name, task_id = str(signature["task"]), (signature.get("options") or {}).get("task_id")
    _, _, first_id, count = steps.get((stage, name), (stage, name, task_id, 0))
    steps[stage, name] = (stage, name, first_id if isinstance(first_id, str) else None, count + 1)
    return stage + 1


def _add_group_member_steps(tasks: Any, stage: int, steps: dict[tuple[int, str], Step]) -> int:
    members = [tasks] if isinstance(tasks, Mapping) else tasks
    return max((_add_signature_steps(member, stage, steps) for member in members), default=stage)
