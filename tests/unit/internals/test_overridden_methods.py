"""A new release of Celery or its libraries is noticed, with the overridden methods that it has changed."""

import json
import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from celeriac.fast_paths import source_digests
from celeriac.fast_paths.source_digests import describe_untested_celery, source_digest

ROOT = Path(__file__).resolve().parents[3]
RECORD = json.loads(Path(__file__).with_name("overridden_methods.json").read_text())
LOCKED = dict(re.findall(r"^([\w-]+)==([^\s;]+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE))
RECORD_AGAIN = "then run scripts/overridden_methods.py"

with_locked_versions = pytest.mark.skipif(
    any(version(library) != LOCKED[library] for library in RECORD["versions"]),
    reason="the record describes the versions in constraints.txt",
)


@with_locked_versions
def test_overridden_methods_have_not_changed_since_they_were_read():
    changed = [method for method, digest in RECORD["methods"].items() if source_digest(method) != digest]
    listed = "\n".join(changed)
    assert not changed, f"Read how these differ from {RECORD['versions']}, {RECORD_AGAIN}:\n{listed}"


@with_locked_versions
@pytest.mark.full
def test_every_overridden_method_is_recorded():
    command = [sys.executable, ROOT / "scripts/overridden_methods.py", "--print"]
    found = json.loads(subprocess.run(command, capture_output=True, check=True, timeout=120).stdout)
    missing = sorted(found["methods"].keys() - RECORD["methods"].keys())
    assert not missing, f"Read these, {RECORD_AGAIN}: {missing}"


def test_installed_celery_is_listed_as_tested():
    assert describe_untested_celery() is None


def test_only_a_new_minor_version_is_reported(monkeypatch):
    monkeypatch.setattr(source_digests.celery, "__version__", "5.7.99")
    assert describe_untested_celery() is None
    monkeypatch.setattr(source_digests.celery, "__version__", "5.70.0rc1")
    assert "Celery 5.70.0rc1" in describe_untested_celery()
