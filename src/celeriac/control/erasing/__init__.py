"""Erases what the stores hold about some tasks, or about the tasks and events that have one key."""

from celeriac.control.erasing.eraser import ErasureResult, erase

__all__ = ["ErasureResult", "erase"]
