"""Celeriac beside a Celery or kombu that it does not work with."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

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
    said = said_beside(tmp_path, "celery", "5.4.0", way)
    assert "APP-035 Celeriac" in said
    assert "needs celery>=5.5,<6 and kombu>=5.5,<6, and celery 5.4.0 is installed" in said
    assert "-m pip install 'celery>=5.5,<6' 'kombu>=5.5,<6'" in said


def test_a_later_kombu_is_refused_too(tmp_path):
    assert "kombu 6.0.0 is installed" in said_beside(tmp_path, "kombu", "6.0.0", "the command")


def test_rejected_versions_match_the_package_requirements(tmp_path):
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    asked = [each for each in project["dependencies"] if each.startswith(("celery", "kombu"))]
    said = said_beside(tmp_path, "celery", "4.4", "the command")
    assert [each for each in asked if f"'{each}'" not in said] == []


def test_lowest_environment_has_the_lower_bound_of_each_dependency():
    root = Path(__file__).parents[2]
    makefile = (root / "Makefile").read_text().replace("\\\n", "")
    pins = dict(word.split("==") for word in re.findall(r"VERSIONS_lowest :=(.*)", makefile)[0].split())
    for text in tomllib.loads((root / "pyproject.toml").read_text())["project"]["dependencies"]:
        requirement = Requirement(text)
        [bound] = [Version(each.version) for each in requirement.specifier if each.operator == ">="]
        pinned = Version(pins[canonicalize_name(requirement.name)])
        assert pinned >= bound and (pinned.major, pinned.minor) == (bound.major, bound.minor), text
