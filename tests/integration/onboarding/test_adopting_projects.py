"""`celeriac adopt` on small projects with various layouts.

Each adoption starts four Python processes, so a test checks several independent properties of one project.
"""

import json
import sys

import pytest

from celeriac.errors import AdoptError
from celeriac.onboarding.adopting.adoption import snapshot_app_in_subprocess
from celeriac.onboarding.adopting.discovery import find_queries_of_delayed_tasks
from celeriac.plan import read_plan

pytestmark = pytest.mark.sampled(one_in=3)

PLAIN = """\
from celery import Celery

app = Celery("tasks", broker="amqp://shop:s3cret@127.0.0.1:1/shop")
app.conf.task_routes = {"tasks.slow": {"queue": "slow", "priority": 3}}
app.conf.task_soft_time_limit = 20
app.conf.task_max_retries = 3
app.conf.beat_schedule = {"each": {"task": "tasks.gone", "schedule": 30.0, "args": (1, 2)}}


@app.task
def add(x, y):
    return x + y


@app.task(rate_limit="10/m", time_limit=30, acks_late=True, serializer="json")
def slow():
    raise SystemExit("a task ran")
"""

MINIMAL = 'from celery import Celery\n\napp = Celery("tasks", broker="memory://")\n'

CONFIGURED = """\
broker_url = "redis://127.0.0.1:1/0"
result_backend = "redis://127.0.0.1:1/1"
task_default_queue = "main"
task_routes = {"jobs.work.*": {"queue": "bulk"}}
task_acks_late = True
worker_concurrency = 3
imports = ["jobs.work"]
"""

DJANGO_SETTINGS = """\
SECRET_KEY = "of a test"
INSTALLED_APPS = ["shop"]
USE_TZ = True
CELERY_BROKER_URL = "redis://127.0.0.1:1/0"
CELERY_RESULT_BACKEND = "redis://127.0.0.1:1/0"
CELERY_TASK_TIME_LIMIT = 300
CELERY_TASK_ROUTES = {"shop.tasks.*": {"queue": "shop"}}
CELERY_TASK_AUTORETRY_FOR = ["ValueError"]
CELERY_BEAT_SCHEDULE = {"never": {"task": "shop.tasks.work"}}
CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
"""

DJANGO_CELERY = """\
import os

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "{settings}")
app = Celery("{name}")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
"""

TASKS = "from celery import shared_task\n\n\n@shared_task\ndef work(x):\n    raise SystemExit('a task ran')\n"


@pytest.fixture
def place(project):
    """An empty project folder."""
    made = project()
    for leftover in ("celeriac.toml", "shop_tasks.py"):
        (made.folder / leftover).unlink()
    return made


def adopted(place, *arguments, within=90.0):
    """Run `celeriac adopt --json`, assert that it found no differences, and return its report."""
    done = place.celeriac("adopt", "--json", *arguments, within=within)
    assert done.returncode == 0, done.stdout + done.stderr
    said = json.loads(done.stdout)
    assert said["differences"] == []
    return said


def codes(said):
    return [advice["code"] for advice in said["advice"]]


@pytest.mark.full
def test_a_plain_module_keeps_routes_limits_and_its_secret(place):
    place.environ["OTHER_URL"] = "amqp://shop:s3cret@127.0.0.1:1/shop"
    place.write("tasks.py", PLAIN)
    place.write(
        "Procfile",
        "worker: celery -A tasks worker -Q celery,slow -c 4 -n main@%h\nbeat: celery -A tasks beat\n",
    )
    said = adopted(place)
    text = (place.folder / "celeriac.toml").read_text()
    assert "s3cret" not in text + json.dumps(said)
    assert "OTHER_URL" not in text
    plan = read_plan(place.folder / "celeriac.toml", environ={"CELERY_BROKER_URL": "amqp://127.0.0.1:1//"})
    assert (plan.app, list(plan.queues), plan.beat.replicas) == ("tasks", ["celery", "slow"], 1)
    assert (plan.pools["main"].queues, plan.pools["main"].concurrency) == (("celery", "slow"), 4)
    assert plan.celery["task_acks_late"] is False
    assert (said["tasks"], said["next_calls"], said["is_line_tried"]) == (2, 1, True)
    assert said["connected"] == []
    assert {"ADOPT-101", "ADOPT-103", "ADOPT-112"} <= set(codes(said))
    assert "ADOPT-104" not in codes(said)


@pytest.mark.full
def test_settings_of_a_celeryconfig_module_are_preserved(place):
    place.write("jobs/__init__.py", "")
    place.write("jobs/celeryconfig.py", CONFIGURED)
    place.write(
        "jobs/app.py",
        'from celery import Celery\n\napp = Celery("jobs")\napp.config_from_object("jobs.celeryconfig")\n',
    )
    place.write("jobs/work.py", TASKS)
    place.write("scripts/reset.py", TASKS + "open('ran', 'w')\n")
    said = adopted(place)
    # A module that the app does not import is reported, but not run.
    assert not (place.folder / "ran").exists()
    assert "imports" not in said["text"]
    assert [advice["at"] for advice in said["advice"] if advice["code"] == "ADOPT-105"] == ["scripts.reset"]
    assert said["sender_line"] == "import celeriac; celeriac.adopt(app)"
    assert said["app"] == "jobs.app:app"
    plan = read_plan(place.folder / "celeriac.toml")
    assert plan.celery.get("task_acks_late") is None  # the project's own
    assert "broker_transport" not in plan.celery
    assert plan.pools["default"].queues == ("main", "bulk")
    assert plan.celery["broker_transport_options"] == {
        "priority_order": "lowest_first",
        "priority_steps": [0, 3, 6, 9],
        "queue_order_strategy": "round_robin",
    }
    assert "ADOPT-152" in codes(said)


@pytest.mark.full
def test_custom_queue_strategy_keeps_kombus_transport(place):
    options = 'app.conf.broker_transport_options = {"queue_order_strategy": "shop.cycles:Weighted"}\n'
    place.write("tasks.py", MINIMAL.replace("memory://", "redis://127.0.0.1:1/0") + options)
    assert "ADOPT-151" in codes(adopted(place))
    assert read_plan(place.folder / "celeriac.toml").celery["broker_transport"] == "redis"


@pytest.mark.full
def test_rabbitmq_queues_keep_their_type_and_exchange(place):
    settings = 'app.conf.update(task_default_queue_type="quorum", task_default_exchange="shop")\n'
    cluster = 'app.conf.broker_url = ["amqp://127.0.0.1:1//", "amqp://127.0.0.1:2//"]\n'
    optional_connection = (
        "import socket\ntry:\n    socket.create_connection(('127.0.0.1', 9))\nexcept OSError:\n    pass\n"
    )
    same_python = f"import sys\nassert sys.executable == {sys.executable!r}\n"
    place.write(
        "tasks.py",
        same_python
        + optional_connection
        + 'from celery import Celery\napp = Celery("tasks")\n'
        + cluster
        + settings,
    )
    place.write("Procfile", "worker: celery -A tasks worker -E -Q celery,mail\n")
    assert "127.0.0.1" in adopted(place)["connected"][0]
    plan = read_plan(place.folder / "celeriac.toml")
    assert plan.broker == "amqp://"
    assert {name: queue.type for name, queue in plan.queues.items()} == {
        "celery": "quorum",
        "mail": "classic",
    }
    assert plan.celery["worker_send_task_events"] is True


@pytest.mark.full
def test_connections_during_the_import_can_be_allowed(place, redis_server):
    place.write("tasks.py", f"import redis\nredis.Redis.from_url({redis_server.url!r}).ping()\n{MINIMAL}")
    refused = place.celeriac("adopt", within=90)
    assert "--allow-connections" in refused.stderr
    assert "tasks.py:2" in refused.stderr

    place.write("celeriac.toml", "# mine\n")
    shown = place.celeriac("adopt", "--allow-connections", "--output", "-", within=90)
    assert shown.returncode == 0, shown.stderr
    assert shown.stdout.startswith("# Written by `celeriac adopt`")
    assert "None of those differs." in shown.stderr
    assert "the app tried to connect to" in shown.stderr
    assert (place.folder / "celeriac.toml").read_text() == "# mine\n"


@pytest.mark.full
def test_a_django_namespace_is_read_through_its_own_settings(place):
    place.write("site_of_test/__init__.py", "from site_of_test.celery import app as celery_app\n")
    place.write("site_of_test/settings.py", DJANGO_SETTINGS)
    place.write("site_of_test/celery.py", DJANGO_CELERY.format(settings="site_of_test.settings", name="site"))
    place.write("shop/__init__.py", "")
    place.write("shop/tasks.py", TASKS)
    place.write("shop/management/commands/celery.py", "")
    place.write("docker-compose.yml", "worker:\n  command: celery -A site_of_test worker -l info\n")
    said = adopted(place)
    assert said["app"] == "site_of_test"
    assert said["tasks"] == 1
    plan = read_plan(place.folder / "celeriac.toml")
    assert plan.pools["unread"].replicas == 0  # nobody reads "shop", to which its tasks go
    assert plan.pools["unread"].queues == ("shop",)
    assert not plan.sending.on_commit
    assert {"ADOPT-101", "ADOPT-104", "ADOPT-140", "ADOPT-156"} <= set(codes(said))
    checked = place.celeriac("check")
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.full
def test_a_cookiecutter_layout_is_found_below_its_root(place):
    place.write("backend/config/__init__.py", "from config.celery_app import app as celery_app\n")
    place.write("backend/config/settings/__init__.py", "")
    place.write("backend/config/settings/local.py", DJANGO_SETTINGS)
    place.write(
        "backend/config/celery_app.py", DJANGO_CELERY.format(settings="config.settings.local", name="mine")
    )
    place.write("backend/shop/__init__.py", "")
    place.write("backend/shop/tasks.py", TASKS)
    for kind, options in (("worker", "-l INFO -Q celery,shop"), ("beat", "-l INFO")):
        place.write(
            f"compose/production/django/celery/{kind}/start",
            f"exec celery -A config.celery_app {kind} {options}\n",
        )
    said = adopted(place)
    assert said["app"] == "config.celery_app"
    plan = read_plan(place.folder / "backend" / "celeriac.toml")
    assert list(plan.pools) == ["celery"]
    assert plan.beat.replicas == 1
    assert "beat_scheduler" not in plan.celery  # the project's own


@pytest.mark.parametrize(
    ("code", "text", "said"),
    [
        ("ADOPT-003", "raise ValueError('DATABASE_URL is not set')", "DATABASE_URL is not set"),
        ("ADOPT-004", "import no_such_library", 'no module "no_such_library"'),
        (
            "ADOPT-005",
            "print('last words', flush=True); import os; os._exit(7)",
            "with 7:\n    last words",
        ),
        ("ADOPT-005", "import os, signal; os.kill(os.getpid(), signal.SIGSEGV)", "with -11"),
        (
            "ADOPT-003",
            "import socket; socket.create_connection(('127.0.0.1', 9))",
            "it tried to connect to ('127.0.0.1', 9",
        ),
    ],
    ids=["exception", "missing-module", "exit", "crash", "connection"],
)
@pytest.mark.full(except_for=["missing-module", "connection", "exit"])
def test_import_error_of_the_project_is_shown_unchanged(place, code, text, said):
    place.write("tasks.py", f"{text}\n{PLAIN}")
    done = place.celeriac("adopt", "-A", "tasks", within=90)
    assert done.returncode == 1
    assert code in done.stderr
    assert said in done.stderr
    assert "Traceback" not in done.stderr
    assert not (place.folder / "celeriac.toml").exists()


@pytest.mark.full
def test_queue_name_that_a_plan_refuses_is_not_reported_as_an_import_error(place):
    place.write("tasks.py", f"{PLAIN}\napp.conf.task_default_queue = '[lab]_runs'\n")
    done = place.celeriac("adopt", "-A", "tasks", within=90)
    assert done.returncode == 1
    assert '"[lab]_runs" is not a valid queue name' in done.stderr
    assert "change it in the app's settings" in done.stderr


def test_import_that_hangs_and_floods_its_output_is_terminated(place):
    place.write("tasks.py", "while True: print('x' * 10_000)\n")
    with pytest.raises(AdoptError) as caught:
        snapshot_app_in_subprocess(place.folder, "tasks", deadline_s=2.0)
    assert caught.value.code == "ADOPT-006"
    assert len(caught.value.message) < 20_000


def test_no_app_and_several_apps_give_different_errors(place):
    empty = place.celeriac("adopt", within=60)
    assert "ADOPT-001" in empty.stderr
    place.write("one.py", "from celery import Celery\napp = Celery('one')\n")
    place.write("two.py", "import celery\nqueue = celery.Celery('two')\n")
    several = place.celeriac("adopt", within=60)
    assert "ADOPT-002 2 Celery apps were found." in several.stderr
    assert "-A one:app (one.py:2), -A two:queue (two.py:2)" in several.stderr


def test_existing_plan_is_not_overwritten(place):
    place.write("tasks.py", MINIMAL)
    place.write("celeriac.toml", "# mine\n")
    done = place.celeriac("adopt")
    assert done.returncode == 1
    assert "ADOPT-010" in done.stderr
    assert (place.folder / "celeriac.toml").read_text() == "# mine\n"


@pytest.mark.full
def test_broker_and_results_on_one_server_keep_a_variable_each(place):
    url = "redis://:s3cret@127.0.0.1:1/0"
    place.environ.update(CELERY_BROKER_URL=url, CELERY_RESULT_BACKEND=url)
    place.write("tasks.py", "from celery import Celery\napp = Celery('tasks')\n")
    adopted(place)
    text = (place.folder / "celeriac.toml").read_text()
    assert 'broker = "${CELERY_BROKER_URL}"\nresults = "${CELERY_RESULT_BACKEND}"' in text


@pytest.mark.full
def test_module_that_replaces_a_launcher_keeps_the_pools_and_the_apps_own_variable(place):
    url = "redis://127.0.0.1:1/0"
    place.environ.update(A_BROKER=url, SHOP_URL=url, Z_BROKER=url)
    place.write(
        "tasks.py",
        "import os\nfrom celery import Celery\nurl = os.environ['SHOP_URL']\napp = Celery('tasks', broker=url)\n"
        # A framework's copy of a setting is not a misspelled setting.
        "app.conf.update({'CELERY_BROKER_URL': url})\n",
    )
    place.write("prepared.py", "from tasks import app\n")
    place.write("Procfile", "worker: python manage.py celery -A tasks worker -Q celery -c 3\n")
    report = adopted(place, "-A", "prepared")
    assert 'broker = "${SHOP_URL:-redis://}"' in report["text"]
    assert "concurrency = 3" in report["text"]
    assert codes(report)[0] == "ADOPT-156"
    assert "ADOPT-101" not in codes(report)
    assert report["sender_line"] == "import celeriac; celeriac.adopt(app)"
    assert report["sender_file"] == str(place.folder / "tasks.py")


PORTAL = """\
import os, sys, types

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "portal_settings"
settings = sys.modules["portal_settings"] = types.ModuleType("portal_settings")
settings.__file__ = os.environ["PORTAL_SETTINGS"]
with open(settings.__file__) as file:
    exec(compile(file.read(), file.name, "exec"), vars(settings))
settings.INSTALLED_APPS += settings.EXTENSIONS
django.setup()
"""


@pytest.fixture
def portal(place):
    """An installed application whose launcher runs the operator's settings file, and then adds extensions."""
    place.write("site-packages/portal.py", PORTAL)
    place.write("site-packages/portal_jobs.py", MINIMAL)
    place.write("site-packages/invoices/__init__.py", "")
    place.write("stand_in.py", "import portal\nfrom portal_jobs import app\n")
    place.write("Procfile", "worker: python -m portal celery worker\n")
    settings = place.write("etc/settings.py", "INSTALLED_APPS = []\nEXTENSIONS = ['invoices']\n")
    place.environ["PORTAL_SETTINGS"] = str(settings)
    place.environ["PYTHONPATH"] += f":{place.folder / 'site-packages'}"
    return place


@pytest.mark.full
def test_line_for_an_installed_application_is_tried_in_its_settings_file(portal):
    report = adopted(portal, "-A", "stand_in")
    assert report["sender_line"].startswith("from portal_jobs import app;")
    assert (report["sender_file"], report["is_line_tried"]) == (portal.environ["PORTAL_SETTINGS"], True)


@pytest.mark.full
def test_line_that_starts_django_too_early_is_a_difference(portal):
    portal.write("site-packages/portal_jobs.py", f"import django\ndjango.setup()\n{MINIMAL}")
    done = portal.celeriac("adopt", "-A", "stand_in", within=180)
    assert done.returncode == 1
    assert "Django app invoices" in done.stdout


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "difference"), [((), "'unknown'"), (("--config-file", "unused.py"), "'never runs'")]
)
def test_launcher_without_a_place_for_the_line_is_a_difference(portal, options, difference):
    portal.write("unused.py", "")
    portal.write("site-packages/lazy.py", "import portal_jobs\n__getattr__ = portal_jobs.__getattribute__\n")
    done = portal.celeriac("adopt", "-A", "lazy.app", *options, within=180)
    assert done.returncode == 1
    assert difference in done.stdout
    assert "from portal_jobs import app;" in done.stdout


@pytest.mark.full
def test_installed_application_with_an_unknown_launcher_is_a_difference(place):
    place.write("site-packages/portal_jobs.py", MINIMAL)
    place.write("Procfile", "worker: portal run-workers\n")
    place.environ["PYTHONPATH"] += f":{place.folder / 'site-packages'}"
    done = place.celeriac("adopt", "-A", "portal_jobs", within=180)
    assert done.returncode == 1
    assert "the command that starts the installed application's workers" in done.stdout


@pytest.mark.full
def test_variable_for_which_the_app_has_a_default_stays_optional(place):
    place.environ["SHOP_URL"] = "redis://127.0.0.1:1/0"
    place.write("requirements.txt", "celery==5.4.0\n")
    place.write(
        "tasks.py",
        "import os\nfrom celery import Celery\n"
        "app = Celery('tasks', broker=os.getenv('SHOP_URL', 'redis://127.0.0.1:1/7'))\n",
    )
    assert codes(adopted(place))[0] == "PLAN-273"
    del place.environ["SHOP_URL"]
    assert "redis://127.0.0.1:1/7" in place.celeriac("check").stdout


@pytest.mark.full
def test_settings_that_are_not_preserved_are_listed_as_a_failure(place):
    # This setting differs between any two imports.
    place.write("tasks.py", PLAIN + "import os\napp.conf.worker_concurrency = os.getpid()\n")
    place.write("Procfile", "worker: python manage.py celery worker\n")
    done = place.celeriac("adopt", within=90)
    assert done.returncode == 1
    assert "These differ:" in done.stdout
    assert "then celeriac up" not in done.stdout
    assert "the setup of manage.py: 'runs' → 'does not run'" in done.stdout
    assert "worker_concurrency" in done.stdout


def test_an_included_module_that_cannot_be_imported_is_named(project):
    place = project()
    (place.folder / "celeriac.toml").unlink()
    place.write("shop_app.py", "from celery import Celery\n\napp = Celery('shop', broker='memory://')\n")
    place.write("reports.py", "raise ValueError('no settings')\n")
    done = place.celeriac("adopt", "-A", "shop_app", "--include", "reports", within=90)
    assert done.returncode == 1
    assert "ADOPT-106 the included module reports cannot be imported: ValueError: no settings" in done.stderr
    assert "reports.py:1" in done.stderr


UNSTEADY = """\
import random, time
from celery.schedules import crontab

app.conf.result_backend_thread_safe = True
app.conf.beat_schedule = {
    "random": {"task": "celery.backend_cleanup", "schedule": crontab(minute=random.randrange(60))},
    "clock": {"task": "celery.backend_cleanup", "schedule": 60, "args": [time.time()]},
}
"""


@pytest.mark.full
def test_workers_stay_on_prefork_and_values_that_change_by_themselves_are_no_difference(place):
    place.write("tasks.py", MINIMAL + UNSTEADY)
    place.write(
        "Procfile", "a: celery -A tasks worker -Q celery\nb: celery -A tasks worker -Q io -P threads\n"
    )
    advice = {advice["code"]: advice["at"] for advice in adopted(place)["advice"]}
    pools = read_plan(place.folder / "celeriac.toml").pools
    assert {name: pool.executor for name, pool in pools.items()} == {"celery": "prefork", "io": "threads"}
    assert (advice["ADOPT-157"], advice["ADOPT-158"]) == ("[pools.celery]", "schedule clock, args")
    assert "ADOPT-101" not in advice


def test_app_keeps_its_worker_pool_and_hidden_queues_are_a_difference(place):
    place.write("tasks.py", MINIMAL + 'app.conf.worker_pool = "threads"\n')
    place.write("start.sh", "celery -A tasks worker -Q $HIDDEN\n")
    done = place.celeriac("adopt")
    assert (done.returncode, "the queues of the worker at start.sh:1" in done.stdout) == (1, True)
    assert "executor" not in (place.folder / "celeriac.toml").read_text()


@pytest.mark.parametrize("ending", ["sys.exit", "os._exit"])
def test_app_that_exits_after_a_blocked_connection_is_told_how_to_allow_it(tmp_path, ending):
    (tmp_path / "tasks.py").write_text(
        "import os, socket, sys\n"
        f"try:\n    socket.create_connection(('127.0.0.1', 1))\nexcept OSError:\n    {ending}(1)\n"
    )
    with pytest.raises(AdoptError, match=r"(?s)ADOPT-005.*--allow-connections"):
        snapshot_app_in_subprocess(tmp_path, "tasks")


@pytest.mark.full
def test_deployment_is_not_called_the_same_if_the_plan_lacks_part_of_it(place):
    place.write("tasks.py", 'from celery import Celery\n\napp = Celery("tasks")\n')
    place.write(
        "supervisord.conf",
        "[program:work]\ncommand=celery -A tasks -b redis://127.0.0.1:1/5 worker\nstopwaitsecs=600\nuser=shop\n"
        "[program:beat]\ncommand=celery -A tasks -b redis://127.0.0.1:1/5 beat -s db/last-runs -S $SCHEDULER\n",
    )
    done = place.celeriac("adopt", within=90)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "the same." not in done.stdout
    assert 'ADOPT-144 not carried over: user of program "work".' in done.stdout
    plan = read_plan(place.folder / "celeriac.toml")
    assert (plan.broker, plan.pools["default"].grace.total_seconds()) == ("redis://127.0.0.1:1/5", 600)
    assert plan.celery["beat_schedule_filename"] == "db/last-runs"
    assert "ADOPT-144 not carried over: --scheduler=$SCHEDULER." in done.stdout


@pytest.mark.full
def test_settings_module_of_the_workers_service_is_used_and_kept(place):
    place.write("production.py", DJANGO_SETTINGS)
    place.write("site_app.py", DJANGO_CELERY.format(settings="missing", name="site"))
    place.write("shop/__init__.py", "")
    place.write("Procfile", "worker: DJANGO_SETTINGS_MODULE=production celery -A site_app worker\n")
    assert adopted(place)["omissions"] == []
    assert read_plan(place.folder / "celeriac.toml").django_settings == "production"


FLASK_FACTORY = """\
from celery import Celery
from flask import Flask

def create_app():
    site = Flask(__name__)
    celery_app = Celery(site.name)
    celery_app.config_from_object({"broker_url": open("broker.txt").read()})
    site.extensions["celery"] = celery_app
    return site
"""


@pytest.mark.full
def test_line_is_tried_in_the_factory_that_the_web_process_calls(place):
    place.write("shop.py", FLASK_FACTORY)
    place.write("broker.txt", "memory://")
    place.write("make_celery.py", 'from shop import create_app\napp = create_app().extensions["celery"]\n')
    place.write("Procfile", "worker: celery -A make_celery worker\n")
    report = adopted(place)
    assert report["edits"] == [
        {
            "line": "    import celeriac; celeriac.adopt(celery_app)",
            "file": str(place.folder / "shop.py"),
            "after_line": 8,
            "function": "create_app",
        }
    ]
    assert report["is_line_tried"], "the app loads only in its own directory"


@pytest.mark.full
def test_second_app_and_missing_worker_command_are_reported(place):
    app = "from celery import Celery\napp = Celery(broker='redis://localhost:1', include={})\n"
    place.write("runner.py", app.format(["mail"]))
    place.write("second.py", app.format([]))
    place.write("mail.py", "from second import app\n@app.task\ndef send(): pass\n")
    shown = place.celeriac("adopt", "-A", "runner", within=120).stdout
    assert "ADOPT-161 the second Celery app second:app" in shown
    assert "at the end of runner.py" in shown and "at the end of second.py" in shown
    assert "edit runner.py, second.py" in shown
    assert "because no worker command was found" in shown
    assert "They are the same" not in shown


@pytest.mark.full
def test_imports_that_the_app_discards_are_a_difference(place):
    place.write("tasks.py", MINIMAL + "app.conf.imports = ['late']\n")
    place.write("late.py", "from tasks import app\napp.conf.include = []\n")
    place.write("Procfile", "worker: celery -A tasks worker --include json\n")
    done = place.celeriac("adopt", within=120)
    assert done.returncode == 1 and "APP-155" in done.stdout


@pytest.mark.full
def test_adoption_reports_a_cache_that_would_make_every_send_fail(place):
    place.write(
        "shop_settings.py",
        "SECRET_KEY = 'x'\nCELERY_BROKER_URL = 'redis://127.0.0.1:1'\nCACHES = {'default': "
        "{'BACKEND': 'django.core.cache.backends.redis.RedisCache', 'LOCATION': CELERY_BROKER_URL}}\n",
    )
    place.write(
        "shop.py",
        "import celery, os\nos.environ['DJANGO_SETTINGS_MODULE'] = 'shop_settings'\napp = celery.Celery()\n"
        "app.config_from_object('django.conf:settings', namespace='CELERY')\n",
    )

    done = place.celeriac("adopt", "-A", "shop")

    assert done.returncode == 1 and "PLAN-412" in done.stdout
    assert "→" not in done.stdout.partition("PLAN-412")[2].splitlines()[0]


def test_plan_takes_effect_in_a_django_site_and_a_lost_schedule_is_an_error(place):
    place.write(
        "shop_settings.py",
        "SECRET_KEY = 'x'\nCELERY_BEAT_SCHEDULE = {'own': {'task': 'report', 'schedule': 5}}\n"
        "CELERY_TASK_ROUTES = {}\n",
    )
    app = (
        "import celery, celeriac\napp = celery.Celery()\n"
        "app.config_from_object('django.conf:settings', namespace='CELERY')\nceleriac.adopt(app)\n"
        "@app.task(name='report')\ndef report(): pass\n"
    )
    place.write("shop.py", app)
    place.write(
        "celeriac.toml",
        '[celeriac]\napp = "shop"\ndjango_settings = "shop_settings"\n[queues.default]\n[queues.reports]\n'
        '[pools.all]\nqueues = ["default", "reports"]\n[tasks.report]\nqueue = "reports"\n'
        '[schedules.planned]\ntask = "report"\nevery = "1m"\n',
    )
    checked = place.celeriac("check")
    assert "2 schedules" in checked.stdout and "PLAN-341" not in checked.stderr

    place.write("shop.py", app + "app.conf.finalize().CELERY_BEAT_SCHEDULE = {}\n")
    for command in (["check"], ["beat"], ["worker", "all"]):
        done = place.celeriac(*command)
        assert done.returncode != 0 and "APP-155" in done.stderr and "Traceback" not in done.stderr


def differences(place):
    done = place.celeriac("adopt", "--json", within=120)
    assert done.returncode == 1, done.stdout + done.stderr
    return {it["what"]: it for it in json.loads(done.stdout)["differences"]}


BREAKS_WITH_THE_LINE = """
def is_exporting():
    return any(app.control.inspect().scheduled().values())


class Sealed(Celery):
    def __setattr__(self, name, value):
        if name == "celeriac" and __import__("os").getcwd() != __import__("os").path.dirname(__file__):
            raise RuntimeError("sealed")
        super().__setattr__(name, value)


app.__class__ = Sealed
"""


@pytest.mark.full
def test_line_that_breaks_the_app_and_a_query_of_delayed_tasks_are_differences(place):
    place.write("tasks.py", MINIMAL + BREAKS_WITH_THE_LINE)
    place.write("Procfile", "worker: celery -A tasks worker\n")
    found = differences(place)
    assert "RuntimeError: sealed" in found.pop("the app with the added line")["after"]
    assert list(found) == ["inspect().scheduled() or query_task() at tasks.py:6"]
    assert "adopt" not in (place.folder / "tasks.py").read_text()


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ("workers = app.control.inspect()\nworkers.scheduled()", True),
        (
            "for name in ('active', 'reserved', 'scheduled'):\n    getattr(app.control.inspect(), name)()",
            True,
        ),
        ("get_inspector().query_task(task_id)", True),
        ("os.system('celery -A shop inspect scheduled')", True),
        ("app.control.inspect().active()", False),
        ("import inspect\nOrder.objects.scheduled()", False),
    ],
)
def test_queries_of_delayed_tasks_are_found_in_the_code(tmp_path, code, is_found):
    (tmp_path / "views.py").write_text(code)
    assert bool(find_queries_of_delayed_tasks(tmp_path)) == is_found


WITH_ROWS = """\
from pathlib import Path
from site_of_test import __version__

SECRET_KEY = "of a test"
INSTALLED_APPS = ["django_celery_beat"]
USE_TZ = True
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(__file__).with_name("site.db")}}
CELERY_BROKER_URL = "redis://127.0.0.1:1/0"
CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
"""
ROWS = """\
import datetime, django
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from django_celery_beat.models import *
now, day = django.utils.timezone.now(), datetime.timedelta(days=1)
daily, yearly = IntervalSchedule.objects.create(every=1, period="days"), CrontabSchedule.objects.create(
    minute="0", hour="0", day_of_month="1", month_of_year="1")
for name, fields in {
    "starts later": dict(interval=daily, start_time=now + day / 2),
    "has run": dict(interval=daily, last_run_at=now - day / 2),
    "expired": dict(interval=daily, expires=now - day),
    "yearly": dict(crontab=yearly),
    "started": dict(crontab=yearly, start_time=now - datetime.timedelta(seconds=1)),
}.items():
    PeriodicTask.objects.create(name=name, task="shop.work", **fields)
"""


@pytest.mark.full
def test_next_calls_of_rows_are_compared_without_writing_and_the_line_reads_no_settings(place):
    place.write("site_of_test/__init__.py", "from site_of_test.celery import app\n\n__version__ = '1'\n")
    place.write("site_of_test/settings.py", WITH_ROWS)
    place.write("site_of_test/celery.py", DJANGO_CELERY.format(settings="site_of_test.settings", name="site"))
    place.write("Procfile", "worker: celery -A site_of_test worker\nbeat: celery -A site_of_test beat\n")
    filled = place.run("python", "-c", f"import site_of_test, django.core.management\n{ROWS}")
    assert filled.returncode == 0, filled.stderr
    before = (place.folder / "site_of_test/site.db").read_bytes()
    assert list(differences(place)) == ["the next call of schedule started"]
    assert (place.folder / "site_of_test/site.db").read_bytes() == before


@pytest.mark.full
def test_one_app_under_two_names_keeps_its_workers_and_a_variable_for_each_url(place):
    place.environ.update(QUEUE_URL="redis://127.0.0.1:1/0", STORE_URL="redis://127.0.0.1:1/0")
    place.write(
        "tasks.py",
        "import os\nfrom celery import Celery\nfrom kombu import Queue\n"
        "app = Celery('tasks', broker=os.environ['QUEUE_URL'], backend=os.environ['STORE_URL'])\n"
        "app.conf.update(task_create_missing_queues=False, task_queues=[Queue('celery'), Queue('mail')])\n"
        "@app.task(queue='gone')\ndef lost(): pass\n",
    )
    place.write("mailing.py", "from tasks import app\n")
    place.write("Procfile", "a: celery -A tasks worker -Q celery\nb: celery -A mailing worker -Q mail\n")
    place.write("Makefile", "work:\n\tcelery -A tasks worker -P solo\n")
    report = adopted(place, within=240)
    assert [pool["sources"] for pool in report["pools"]] == [["Procfile:1"], ["Procfile:2"]]
    assert [question["at"] for question in report["questions"]] == ["Makefile:2"]
    assert 'broker = "${QUEUE_URL:-redis://}"\nresults = "${STORE_URL:-redis://}"' in report["text"]
    assert "ADOPT-108" in codes(report)


@pytest.mark.full
def test_second_service_that_shares_the_apps_module_is_a_difference(place):
    place.write("common.py", MINIMAL)
    for service in ("billing", "mailing"):
        place.write(f"{service}.py", f"from common import app\napp.conf.task_default_queue = '{service}'\n")
    place.write("Procfile", "a: celery -A billing worker\nb: celery -A mailing worker\n")
    done = place.celeriac("adopt", "--json", "-A", "billing", within=240)
    assert done.returncode == 1, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert [pool["sources"] for pool in report["pools"]] == [["Procfile:1"]]
    assert "the worker of mailing at Procfile:2" in [it["what"] for it in report["differences"]]


@pytest.mark.full
def test_tls_settings_beside_a_bare_url_are_no_difference(place):
    place.environ["REDIS_URL"] = "rediss://127.0.0.1:1/0"
    place.write(
        "tasks.py",
        "import os, ssl\nfrom celery import Celery\ntls = {'ssl_cert_reqs': ssl.CERT_REQUIRED}\n"
        "app = Celery('tasks', broker=os.environ['REDIS_URL'], backend=os.environ['REDIS_URL'])\n"
        "app.conf.update(broker_use_ssl=tls, redis_backend_use_ssl=tls)\n",
    )
    assert 'broker = "${REDIS_URL:-rediss://}"' in adopted(place, within=240)["text"]
