"""A task's message: its type (`task`), its headers' names (`wire`), its stored forms (`codec`) and its validation."""

from celeriac.message.task import Merge, TaskMessage

__all__ = ["Merge", "TaskMessage"]
