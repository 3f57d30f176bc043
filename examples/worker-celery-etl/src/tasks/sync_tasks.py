"""Ingest the files that other systems put in DATA_DIR/incoming."""

import celeriac

from src.celery_app import app
from src.config import load_config
from src.tasks.report_tasks import TABLE
from src.workflows.data_pipeline import take_in


@celeriac.task(app=app)
def sync_data() -> list[str]:
    """Start the pipeline for each new file, and return the file names."""
    incoming = load_config().data_folder / "incoming"
    files = sorted(incoming.glob("[!.]*.csv"))
    for file in files:
        take_in(file, TABLE)
    return [file.name for file in files]
