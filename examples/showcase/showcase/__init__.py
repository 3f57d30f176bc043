"""The site and its three Celery apps: one publisher and two worker apps."""

from pathlib import Path

PLAN = Path(__file__).resolve().parents[1] / "celeriac.toml"
SETTINGS = "showcase.settings"
