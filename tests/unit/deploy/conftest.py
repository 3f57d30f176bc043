"""The plan that the rendering tests use."""

import shutil
from pathlib import Path

import pytest

from celeriac.deploy.targets import read_plan_with_variable_defaults
from celeriac.origin import InstallSource
from celeriac.plan import Plan

HERE = Path(__file__).parent
#: A variable that the plan requires, and secrets that must never appear in a rendered file.
SECRETS = {
    "SENTRY_DSN": "https://s3cret-dsn@sentry.example/1",
    "CELERY_BROKER_URL": "redis://:s3cret-broker@redis.example:6379/0",
    "STATE_URL": "postgresql://me:s3cret-state@db.example/x",
    "FLOWER_BASIC_AUTH": "me:s3cret-flower",
    "REDIS_PASSWORD": "s3cret-redis",
}


@pytest.fixture
def assistant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Plan:
    """A plan that uses most renderable features, in a directory with a fixed name."""
    monkeypatch.setattr(
        "celeriac.deploy.dockerfile.read_install_source", lambda: InstallSource("index", "0.1.0")
    )
    for name, value in SECRETS.items():
        monkeypatch.setenv(name, value)
    folder = tmp_path / "assistant"
    folder.mkdir()
    shutil.copy(HERE / "assistant.toml", folder / "celeriac.toml")
    (folder / "requirements.txt").write_text("celeriac[redis]\n")
    return read_plan_with_variable_defaults(folder / "celeriac.toml")
