"""`celeriac adopt` on projects of four common shapes, followed by the commands that it prints."""

import json
import re
import shlex
import signal
from typing import NamedTuple

import pytest

from servers.redis_server import RedisServer
from support.project import Project
from support.waiting import eventually

NEXT = re.compile(r"Next: (?:cd (?P<folder>\S+), then )?celeriac check, then celeriac up")
SHARED = "from celery import shared_task\n\n\n@shared_task\ndef total(a, b):\n    return a + b\n"
DJANGO_APP = """\
import os

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")
app = Celery("{name}")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
"""
SETTINGS = """\
import os
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parents[1]
SECRET_KEY = "of a test"
USE_TZ = True
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "site.sqlite3"}}
INSTALLED_APPS = ["django.contrib.contenttypes", "django_celery_beat", "django_celery_results", "sales"]
"""
MANAGE = """\
import os
import sys

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")
from django.core.management import execute_from_command_line

execute_from_command_line(sys.argv)
"""


class Shape(NamedTuple):
    """A project: its files, the task to send, and the processes that its plan has."""

    files: dict[str, str]
    task: str
    processes: set[str]
    options: tuple[str, ...] = ()


SHAPES = {
    # One variable holds both URLs, and the schedules are in the database.
    "cookiecutter-django": Shape(
        {
            "manage.py": MANAGE,
            "config/__init__.py": "from .celery_app import app as celery_app\n",
            "config/celery_app.py": DJANGO_APP.format(name="sales"),
            "config/settings.py": SETTINGS
            + 'CELERY_BROKER_URL = CELERY_RESULT_BACKEND = os.environ["SHOP_URL"]\n'
            + 'CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"\n'
            + "CELERY_TASK_TIME_LIMIT = 300\n",
            "sales/__init__.py": "",
            "sales/tasks.py": SHARED,
            "compose/local/django/celery/worker/start": (
                "exec watchfiles --filter python celery.__main__.main --args '-A config.celery_app worker -l INFO'\n"
            ),
            "compose/local/django/celery/beat/start": "exec celery -A config.celery_app beat -l INFO\n",
        },
        "sales.tasks.total",
        {"default-1", "beat", "recorder"},
    ),
    # The app is in a subdirectory, and the worker command is in a Compose file.
    "fastapi": Shape(
        {
            "api/worker.py": (
                "import os\n\nfrom celery import Celery\n\ncelery = Celery(__name__)\n"
                'celery.conf.broker_url = celery.conf.result_backend = os.environ["SHOP_URL"]\n\n\n'
                '@celery.task(name="total")\ndef total(a, b):\n    return a + b\n'
            ),
            "api/main.py": "from worker import total\n",
            "compose.yaml": (
                "services:\n  worker:\n    command: >\n      celery -A worker.celery worker\n"
                "      --autoscale=${MOST:-3},${LEAST:-1} --logfile=logs/celery.log\n    deploy: {replicas: 2}\n"
            ),
        },
        "total",
        {"default-1", "default-2", "recorder"},
    ),
    # Results and schedules are in Django's database, and no file starts a beat.
    "django in its database": Shape(
        {
            "manage.py": MANAGE,
            "config/__init__.py": "from .celery import app as celery_app\n",
            "config/celery.py": DJANGO_APP.format(name="site"),
            "config/settings.py": SETTINGS
            + 'CELERY_BROKER_URL = os.environ["SHOP_URL"]\nCELERY_RESULT_BACKEND = "django-db"\n',
            "sales/__init__.py": "",
            "sales/tasks.py": SHARED,
            "Procfile": "worker: celery -A config worker\n",
        },
        "sales.tasks.total",
        {"default-1", "beat", "recorder"},
    ),
    # The app does not import its task module.
    "tasks that nobody imports": Shape(
        {
            "reports/__init__.py": "",
            "reports/app.py": (
                'import os\n\nfrom celery import Celery\n\nurl = os.environ["SHOP_URL"]\n'
                'app = Celery("reports", broker=url, backend=url)\n'
            ),
            "reports/jobs.py": (
                "from reports.app import app\n\n\n@app.task\ndef total(a, b):\n    return a + b\n"
            ),
            "Procfile": "worker: celery -A reports.app worker\n",
        },
        "reports.jobs.total",
        {"default-1", "recorder"},
        ("--include", "reports.jobs"),
    ),
}


@pytest.fixture
def place(project) -> Project:
    """An empty project folder."""
    made = project()
    for leftover in ("celeriac.toml", "shop_tasks.py"):
        (made.folder / leftover).unlink()
    return made


@pytest.fixture(params=["embedded", "redis"])
def broker(request: pytest.FixtureRequest) -> str:
    """The broker URL that the project's code reads."""
    if request.param == "embedded":
        return "sqlite:///.celeriac/broker.db"
    server: RedisServer = request.getfixturevalue("redis_server")
    server.flush()
    return server.database(7)


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.full
@pytest.mark.timeout(300)
def test_adopted_project_runs_with_the_printed_commands(shape: str, broker: str, place: Project) -> None:
    files, task, processes, options = SHAPES[shape]
    place.environ["SHOP_URL"] = broker
    for name, text in files.items():
        place.write(name, text)
    if "manage.py" in files:
        migrated = place.run("python", "manage.py", "migrate", "--verbosity", "0")
        assert migrated.returncode == 0, migrated.stderr

    adopted = place.celeriac("adopt", *options, within=120)
    # A plan has no equivalent of that project's --logfile.
    verdict = "None of those differs." if shape == "fastapi" else "They are the same."
    assert verdict in adopted.stdout, adopted.stdout + adopted.stderr
    following = NEXT.search(adopted.stdout)
    assert following, adopted.stdout
    there = f"cd {following['folder'] or '.'} && "

    def typed(command: str) -> str:
        done = place.run("bash", "-c", there + command)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout

    assert ": OK (" in typed("celeriac check")
    up = place.start("bash", "-c", f"{there} exec celeriac up")
    up.wait_for_log("ready: ")
    assert typed(f"celeriac send {shlex.quote(task)} 2 3 --wait 50") == "5\n"
    status = json.loads(typed("celeriac status --json"))
    assert {it["name"] for it in status["up"]["processes"]} == processes

    def count_consumers(status: dict) -> int:
        return next(queue["consumers"] for queue in status["queues"] if queue["name"] == "celery")

    workers = len([name for name in processes if name.startswith("default")])
    if count_consumers(status) != workers:
        eventually(lambda: count_consumers(json.loads(typed("celeriac status --json"))) == workers, every=1.0)
    typed("celeriac doctor")
    up.signal(signal.SIGINT)
    assert up.wait() == 0


@pytest.mark.full
def test_options_that_a_plan_cannot_express_are_listed(place: Project) -> None:
    for name, text in SHAPES["fastapi"].files.items():
        with_literal_url = text.replace('os.environ["SHOP_URL"]', '"redis://127.0.0.1:1/0"')
        place.write(name, with_literal_url.replace("--logfile", "--pool=$KIND --logfile"))
    said = place.celeriac("adopt", within=120).stdout
    assert "not carried over: --logfile=logs/celery.log" in said
    assert "what does this worker get for --pool=$KIND?" in said
    plan = (place.folder / "api" / "celeriac.toml").read_text()
    assert 'autoscale = { min = "${LEAST:-1}", max = "${MOST:-3}" }\nreplicas = 2\n' in plan


def test_database_broker_is_rejected_with_a_fix(place: Project) -> None:
    place.environ["SHOP_URL"] = "sqla+sqlite:///queue.sqlite3"
    for name, text in SHAPES["tasks that nobody imports"].files.items():
        place.write(name, text)
    refused = place.celeriac("adopt", within=120)
    assert refused.returncode == 1
    assert refused.stderr.startswith("ADOPT-007")
    assert '"sqlite:///.celeriac/broker.db"' in refused.stderr
