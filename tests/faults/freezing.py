"""Suspending a process that shares SQLite databases with others."""

import signal
import sqlite3
from contextlib import ExitStack, closing

import psutil

from support.project import Running
from support.waiting import eventually


def freeze_outside_transactions(running: Running) -> None:
    """Send SIGSTOP while the process holds no write lock of its project, which would block all other processes."""
    with ExitStack() as locks:
        for path in sorted(running.project.folder.rglob("*.db")):
            locks.enter_context(closing(sqlite3.connect(path, timeout=60))).execute("BEGIN IMMEDIATE")
        running.signal_group(signal.SIGSTOP)
        eventually(lambda: psutil.Process(running.pid).status() == psutil.STATUS_STOPPED)
