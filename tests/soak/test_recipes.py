"""Each recipe is right on real workers, although its provider is down for a while and the workers are replaced.

For each project in examples/recipes, the directory `recipes` has `PROJECT.py` with its scenarios (see
support/recipe_runner.py), and `PROJECT.toml`, which shortens the plan's waits under `[environments.soak]`.
"""

import os
import shutil
import sys
from pathlib import Path

import pytest

from support.project import SOURCE

pytestmark = pytest.mark.soak

TESTS = Path(__file__).resolve().parents[1]
PROJECTS = TESTS.parent / "examples" / "recipes"
SCENARIOS = TESTS / "soak" / "recipes"
SERVERS = """
[environments.soak.celeriac]
broker = "${SOAK_BROKER_URL}"
state = "${DATABASE_URL}"
"""
RUNNER = "from support.recipe_runner import main; raise SystemExit(main())"


@pytest.mark.parametrize("name", sorted(path.stem for path in SCENARIOS.glob("*.py")))
def test_recipes_survive_an_outage_and_a_deploy(name, project, redis_server, postgres_url):
    redis_server.flush()
    environ = {"CELERIAC_ENV": "soak", "SOAK_BROKER_URL": redis_server.url, "DATABASE_URL": postgres_url}
    site = project(plan=None, tasks=None, environ=environ)
    site.environ["PYTHONPATH"] = os.pathsep.join([str(site.folder), str(SOURCE), str(TESTS)])
    local_state = shutil.ignore_patterns(".*", "*.db*", "*.sqlite3*", "tests")
    shutil.copytree(PROJECTS / name, site.folder, ignore=local_state, dirs_exist_ok=True)
    site.write("scenarios.py", (SCENARIOS / f"{name}.py").read_text())
    plan = (PROJECTS / name / "celeriac.toml").read_text()
    site.write("celeriac.toml", plan + SERVERS + (SCENARIOS / f"{name}.toml").read_text())

    done = site.run(sys.executable, "-c", RUNNER, within=400)

    assert done.returncode == 0, f"{done.stdout}{done.stderr}\nThe workers' logs are in {site.folder}"
