"""Gives each test its own services and data."""

import random
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from app.core.settings import Settings, settings
from services.running import running

#: These are below the ports of outgoing connections, one of which could otherwise take a service's before it starts.
PORTS = iter(random.sample(range(30_000, 32_000), 2_000))


@pytest.fixture(autouse=True)
def where(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """Return settings with a temporary directory and free ports. The services are not started."""
    monkeypatch.setenv("ASSISTANT_DATA", str(tmp_path / "data"))
    monkeypatch.delenv("STATE_URL", raising=False)
    monkeypatch.setenv("SMTP_URL", f"smtp://127.0.0.1:{free_port()}")
    for name in ("SEARCH_URL", "LANGFUSE_HOST"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    monkeypatch.setenv("MODEL_URL", f"http://127.0.0.1:{free_port()}/v1")
    return settings()


@pytest.fixture
def services(where: Settings) -> Iterator[Settings]:
    """Run the services and yield their settings."""
    with running(where):
        yield where


def free_port() -> int:
    for port in PORTS:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise OSError("no port is free")
