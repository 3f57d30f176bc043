"""The code that only macOS runs, with `sys.platform` imitated."""

import fcntl
import os
import sqlite3
import sys
from contextlib import closing

import pytest

from celeriac.stores.sqlite import Connection
from celeriac.transports.sqlite.consumers import ConsumerKeepAliveLock, running_ids_file_path


@pytest.mark.parametrize(("platform", "expected"), [("darwin", 1), ("linux", 0)])
def test_sqlite_flushes_the_drive_cache_on_macos(tmp_path, monkeypatch, platform, expected):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        connection = sqlite3.connect(tmp_path / "file.db", factory=Connection)
    with closing(connection):
        assert connection.execute("PRAGMA fullfsync").fetchone() == (expected,)


def test_consumer_guard_takes_no_linux_lock_on_macos(tmp_path, monkeypatch):
    # Python defines F_OFD_SETLK on macOS too, but the lock structure has another layout there.
    running_ids_file_path(tmp_path, 1).touch()
    calls = []
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(fcntl, "fcntl", lambda *arguments: calls.append(arguments))
        guard = ConsumerKeepAliveLock(tmp_path, 1)
    os.close(guard.fileno())
    assert calls == []
