"""The description of a task that may be pending, dead and recorded at the same time."""

from __future__ import annotations

from celeriac.message.description import TaskDescription
from celeriac.pending import PendingTask
from celeriac.records import Letter, RunRecord


def describe_task(
    pending: PendingTask | None, letter: Letter | None, run: RunRecord | None
) -> TaskDescription:
    """Describe a task by its newest message. The history fills in what that lacks."""
    message = pending.described if pending else None
    sources = (run.described if run else None, message or (letter.described if letter else None))
    return TaskDescription(
        **{name: value for source in sources if source for name, value in source.known_fields().items()}
    )


def format_facts(described: TaskDescription) -> dict[str, str]:
    """Return the facts of a description as labels and text."""
    return {name.replace("_", " "): str(value) for name, value in described.facts().items()}
