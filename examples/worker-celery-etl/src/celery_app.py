"""The Celery app, configured from celeriac.toml. Use it with `celery -A src.celery_app`."""

from datetime import timedelta
from pathlib import Path

from celeriac import create_app

app = create_app(Path(__file__).parents[1] / "celeriac.toml", result_expires=timedelta(hours=1))
