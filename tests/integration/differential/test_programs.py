"""Ordinary programs have the same effects on stock Celery and on Celeriac, apart from what the manual says.

The programs are in `programs/`. Write a new one from Celery's manual, and give it the effects that stock Celery has.
"""

import os
import runpy
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest

from servers.redis_server import running_redis
from support.project import Project

HERE = Path(__file__).parent
DIFFERENCES = runpy.run_path(HERE / "programs/differences.py")["DIFFERENCES"]
#: The options of each worker. `celeriac adopt` makes a pool of each.
WORKERS = {"shared": "-c 6 -Q default,other,media,orders", "single": "-c 1 -Q single"}


def worker_options(name):
    return f"-A programs.celery worker -n {name}@%h {WORKERS[name]} --without-mingle --without-gossip"


@pytest.fixture
def site(tmp_path):
    with running_redis(tmp_path) as redis:
        environ = {name: redis.database(number) for number, name in enumerate(("BROKER", "RESULTS", "CACHE"))}
        environ |= {"C_FORCE_ROOT": "1", "DJANGO_SETTINGS_MODULE": "programs.settings"}
        with closing(Project(tmp_path / "site", environ=environ)) as site:
            shutil.copytree(HERE / "programs", site.folder / "programs")
            shutil.copy(HERE / "effects.py", site.folder)
            yield site


def adopt(site, executor):
    site.write("Procfile", "".join(f"{name}: celery {worker_options(name)}\n" for name in WORKERS))
    adopted = site.celeriac("adopt", "-A", "programs.celery", within=120)
    assert adopted.returncode == 0, adopted.stdout + adopted.stderr
    plan = site.folder / "celeriac.toml"
    plan.write_text(plan.read_text().replace('executor = "prefork"', f'executor = "{executor}"'))
    site.environ["CELERIAC_PLAN"] = str(plan)


@pytest.mark.timeout(600)
@pytest.mark.full(except_for=["stock", "prefork"])
@pytest.mark.parametrize("system", ["stock", "prefork", "processes"])
def test_programs_have_their_expected_effects(site, system):
    if system != "stock":
        adopt(site, executor=system)
    if system == "processes":
        workers = [site.start_celeriac("worker", name) for name in WORKERS]
    else:
        workers = [site.start_celery(*worker_options(name).split(), "-l", "INFO") for name in WORKERS]
    for worker in workers:
        worker.wait_for_log(" ready.", within=120)

    senders = site.start(sys.executable, "-m", "programs", os.environ.get("CELERIAC_TEST_PROGRAMS", ""))
    senders.wait_for_log("programs have run", within=400)

    assert senders.wait() == 0, senders.log


@pytest.mark.parametrize("name", DIFFERENCES)
def test_manual_states_each_difference(name):
    difference = DIFFERENCES[name]
    assert difference.sentence in (HERE.parents[2] / "docs" / difference.page).read_text()
