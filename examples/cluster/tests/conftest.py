"""Isolates each test's database and files."""

from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def where(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the test's data directory."""
    monkeypatch.setenv("CATALOGUE_DATA", str(tmp_path / "data"))
    for name in ("CELERIAC_ENV", "BROKER_URL", "STATE_URL", "DATABASE_URL", "SUPPLIERS_URL"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "data"
