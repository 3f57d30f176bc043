"""The interface of a transport whose server has settings that can repeat or discard tasks."""

from collections.abc import Collection
from typing import Protocol, runtime_checkable

lazy from celeriac.plan import Plan


@runtime_checkable
class ServerSettingsTransport(Protocol):
    """A worker calls these methods after it has connected, and before it consumes."""

    def set_longest_hold(self, hold_s: float) -> None:
        """Let messages stay unacknowledged for this long if the server allows it. The time can be infinite."""

    def warn_of_unsafe_settings(self, plan: Plan, queues: Collection[str]) -> None:
        """Log the server's settings that endanger the tasks of some queues."""
