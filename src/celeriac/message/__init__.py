"""A task's message: its type (`task`), header names (`wire`), stored forms (`codec`), description and validation."""

from celeriac.message.task import Merge, TaskMessage

__all__ = ["Merge", "TaskMessage"]
