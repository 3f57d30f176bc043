"""Deletes old uploads."""

import time

import celeriac
from app.core.settings import settings


@celeriac.task
def remove_old_files(older_than_h: float = 24) -> int:
    """Delete uploads last modified more than `older_than_h` hours ago, and return their count."""
    before = time.time() - older_than_h * 3600
    old = [
        file
        for file in settings().folder("uploads").rglob("*")
        if file.is_file() and file.stat().st_mtime < before
    ]
    for file in old:
        file.unlink(missing_ok=True)
    return len(old)
