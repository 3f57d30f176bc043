"""Reports on the data in the warehouse."""

import csv
import io
from datetime import UTC, date, datetime, timedelta

import celeriac

from src import warehouse
from src.celery_app import app
from src.config import load_config
from src.files import put

TABLE = "sales"


@celeriac.task(app=app)
def generate_daily_report(day: str | None = None) -> str:
    """Write a day's totals to a CSV file and return its path. A rerun overwrites the same file.

    Args:
        day: A UTC date such as "2026-02-28". Defaults to yesterday.
    """
    reported = date.fromisoformat(day) if day else datetime.now(UTC).date() - timedelta(days=1)
    text = io.StringIO()
    table = csv.DictWriter(text, ["category", "value", "count"])
    table.writeheader()
    table.writerows(warehouse.totals(TABLE, reported))
    return str(put(load_config().reports_folder / f"{TABLE}-{reported}.csv", text.getvalue().encode()))
