"""Fixtures for empty data directories, sample files and a local users API."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from demo.users_api import UsersServer, running_users_api

SAMPLE = Path(__file__).parents[1] / "sample"


@pytest.fixture(scope="session", autouse=True)
def own_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Use a temporary directory and database. Workers that the tests start inherit these settings."""
    folder = tmp_path_factory.mktemp("project")
    with pytest.MonkeyPatch.context() as environ:
        environ.setenv("DATA_DIR", str(folder / "data"))
        environ.setenv("REPORTS_DIR", str(folder / "reports"))
        environ.delenv("DATABASE_URL", raising=False)
        yield folder


@pytest.fixture(autouse=True)
def data_folder(own_folder: Path) -> Iterator[Path]:
    """The data directory, which is empty at the start of each test."""
    yield own_folder / "data"
    shutil.rmtree(own_folder, ignore_errors=True)


@pytest.fixture(scope="session")
def users_api() -> Iterator[UsersServer]:
    """A real HTTP server with 30 users. Worker processes get its URL from the environment."""
    with running_users_api() as api, pytest.MonkeyPatch.context() as environ:
        environ.setenv("USERS_API_URL", api.url)
        yield api


@pytest.fixture
def sales() -> Path:
    """A sales file in which some values are missing."""
    return SAMPLE / "sales.csv"


@pytest.fixture
def broken() -> Path:
    """A sales file without a `category` column."""
    return SAMPLE / "broken.csv"
