"""The code that only macOS runs, with `sys.platform` imitated."""

import sqlite3
import sys
from contextlib import closing

import pytest

from celeriac.connections.sqlite import Connection


@pytest.mark.parametrize(("platform", "expected"), [("darwin", 1), ("linux", 0)])
def test_sqlite_flushes_the_drive_cache_on_macos(tmp_path, monkeypatch, platform, expected):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        connection = sqlite3.connect(tmp_path / "file.db", factory=Connection)
    with closing(connection):
        assert connection.execute("PRAGMA fullfsync").fetchone() == (expected,)
