"""Makes any broker appear slow to its consumers in this process."""

from itertools import count
from typing import Any

import pytest
from kombu import Connection


def delay_deliveries(monkeypatch: pytest.MonkeyPatch, waits: int) -> None:
    """Make the next `waits` attempts to receive a message time out."""
    drain_events, attempts = Connection.drain_events, count()

    def drain_slowly(connection: Connection, **options: Any) -> Any:
        if next(attempts) < waits:
            raise TimeoutError
        return drain_events(connection, **options)

    monkeypatch.setattr(Connection, "drain_events", drain_slowly)
