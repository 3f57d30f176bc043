"""A public hook for the private method in which kombu connects."""

from __future__ import annotations

from typing import Any

from kombu.connection import Connection


class ConnectionWithOpenHook(Connection):
    """A kombu connection whose subclasses can override `open_connection`."""

    def open_connection(self) -> Any:
        """Make one attempt to connect, and return the transport's connection."""
        return super()._establish_connection()

    def _establish_connection(self) -> Any:
        return self.open_connection()
