"""A worker starts the same way, whatever its command has imported before."""

import sys

import pytest

from support.project import PLAN

#: Prints the modules that are already imported when gevent patches the standard library.
PATCH_WATCHER = """
import sys
from gevent import events
from celeriac.cli.main import main

def report(event):
    if isinstance(event, events.GeventWillPatchAllEvent):
        early = {"celery.app", "celeriac.app", "celeriac.transports", "redis", "sqlalchemy"} & set(sys.modules)
        print("imported before the patch:", sorted(early))

events.subscribers.append(report)
main()
"""


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "asyncio"])
def test_worker_starts_beside_an_env_file_after_celery_was_imported(project, executor):
    shop = project(plan=PLAN.replace('"solo"', f'"{executor}"\nconcurrency = 1'))
    shop.write(".env", "")
    launcher = "import celery.concurrency, celeriac.cli.main as cli; cli.main()"
    shop.start(sys.executable, "-c", launcher, "worker", "web").wait_for_log(" ready.")
    assert shop.celeriac("send", "shop.add", "2", "3", "--wait", "50").stdout == "5\n"


@pytest.mark.full
def test_gevent_patches_before_the_env_file_or_the_broker_choice_import_anything(project, redis_server):
    pytest.importorskip("gevent")
    brokers = f'broker = ["{redis_server.database(0)}", "sqlite:///broker.db"]\nimports'
    shop = project(plan=PLAN.replace("solo", "gevent").replace("imports", brokers))
    shop.write(".env", "COLOUR=green\n")
    worker = shop.start(sys.executable, "-c", PATCH_WATCHER, "worker", "web")
    assert "imported before the patch: []" in worker.wait_for_log(" ready.")


@pytest.mark.full
def test_env_file_with_an_accent_loads_in_an_ascii_locale(project):
    shop = project()
    shop.environ |= {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    (shop.folder / ".env").write_bytes("CITY=Orléans\n".encode())
    done = shop.celeriac("check", "--env-file", ".env", anew=True)
    assert done.returncode == 0, done.stderr
