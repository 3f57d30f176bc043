"""Celeriac beside a Celery or kombu that it does not work with."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

WAYS = {
    "the command": [str(Path(sys.executable).with_name("celeriac")), "check"],
    "the module": [sys.executable, "-m", "celeriac", "check"],
    "an app's import": [sys.executable, "-c", "import celeriac"],
}


def said_beside(folder: Path, package: str, version: str, way: str) -> str:
    """Return what Celeriac says where another version of a package comes first on the path."""
    (folder / package).mkdir()
    (folder / package / "__init__.py").write_text(f"__version__ = {version!r}\n")
    environ = {**os.environ, "PYTHONPATH": str(folder)}
    ended = subprocess.run(WAYS[way], cwd=folder, env=environ, capture_output=True, text=True, check=False)
    # 78 tells a supervisor that trying again mends nothing; to Python's own import any other program adds its code.
    assert ended.returncode == (1 if way == "an app's import" else 78)
    assert "Traceback" not in ended.stderr or way == "an app's import"
    return ended.stderr


@pytest.mark.parametrize("way", WAYS)
def test_unsupported_celery_version_is_the_first_error(tmp_path, way):
    said = said_beside(tmp_path, "celery", "5.6.3", way)
    assert "APP-035 Celeriac" in said
    assert "needs celery>=5.7,<6 and kombu>=5.7,<6, and celery 5.6.3 is installed" in said
    assert "-m pip install 'celery>=5.7,<6' 'kombu>=5.7,<6'" in said


def test_a_later_kombu_is_refused_too(tmp_path):
    assert "kombu 6.0.0 is installed" in said_beside(tmp_path, "kombu", "6.0.0", "the command")


def test_rejected_versions_match_the_package_requirements(tmp_path):
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    asked = [each for each in project["dependencies"] if each.startswith(("celery", "kombu"))]
    said = said_beside(tmp_path, "celery", "4.4", "the command")
    assert [each for each in asked if f"'{each}'" not in said] == []
