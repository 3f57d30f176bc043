"""Each project in examples/recipes passes its own tests, and `celeriac check` has no warning about its plan."""

import shutil
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.sampled(one_in=3)

PLANS = sorted((Path(__file__).resolve().parents[2] / "examples" / "recipes").glob("*/celeriac.toml"))


@pytest.mark.parametrize("source", [plan.parent for plan in PLANS], ids=lambda source: source.name)
def test_project_passes_its_check_and_its_tests(project, source):
    site = project(plan=None, tasks=None)
    local_state = shutil.ignore_patterns(".*", "*.db*")
    shutil.copytree(source, site.folder, ignore=local_state, dirs_exist_ok=True)
    if (source / "manage.py").exists():
        check = ("manage.py", "celeriac", "check")
        test = ("manage.py", "test")
    else:
        check = ("-m", "celeriac", "check")
        test = ("-m", "pytest")

    checked = site.run(sys.executable, *check)
    assert (checked.returncode, checked.stderr) == (0, ""), checked.stdout
    [summary] = checked.stdout.splitlines()
    assert ": OK (" in summary

    tested = site.run(sys.executable, *test, within=240)
    assert tested.returncode == 0, tested.stdout + tested.stderr
    assert "Ran 0 tests" not in tested.stderr
