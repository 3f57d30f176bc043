"""Task progress reporting. Callers see `AsyncResult(id).state == "PROGRESS"`, with the details in `.info`."""

from typing import Any


def report(task: Any, **how_far: int | str) -> None:
    """Publish the task's progress. Do nothing if the task was called directly, as a function."""
    if task.request.id:
        task.update_state(state="PROGRESS", meta=how_far)
