"""The scheduled cleanup of old files."""

import time
from pathlib import Path

import celeriac

from src.celery_app import app
from src.config import load_config

DAY_S = 24 * 60 * 60


@celeriac.task(app=app)
def cleanup_old_data(data_days: int = 7, report_days: int = 365) -> dict[str, int]:
    """Delete old files, and return the number deleted of each kind.

    Args:
        data_days: How long to keep ingested files. Make this longer than dead letters may
            wait, because a replayed task needs its data.
        report_days: How long to keep reports.
    """
    config = load_config()
    return {
        "landed": _delete(config.data_folder / "landed", data_days),
        "reports": _delete(config.reports_folder, report_days),
    }


def _delete(folder: Path, days: int) -> int:
    before = time.time() - days * DAY_S
    old = [file for file in folder.glob("*") if file.is_file() and file.stat().st_mtime < before]
    for file in old:
        file.unlink(missing_ok=True)
    return len(old)
