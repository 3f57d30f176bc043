"""Every command and process uses the broker that the app sets, whatever the plan says."""

import json
from collections.abc import Iterator

import pytest
from celery import Celery, current_app
from redis import Redis

import celeriac
from celeriac.console.context import ConsoleContext
from celeriac.control.operator import Operator
from celeriac.internals.celery import default_and_current_apps, set_default_and_current_apps
from celeriac.plan.app_urls import remove_address
from celeriac.runtime import runtime_of
from support.waiting import eventually

APP = """\
import os

from celery import Celery

print("loading the shop")
app = Celery("shop", broker="redis://127.0.0.1:" + os.environ["SHOP_PORT"] + "/4")


@app.task
def work(): ...
"""
PLAN = """\
[celeriac]
app = "shop"
broker = {broker}

[queues.celery]

[pools.default]
queues = ["celery"]
executor = "solo"
mingle = false
"""
STALE = "redis://127.0.0.1:1/0"


@pytest.fixture(autouse=True)
def restore_current_app() -> Iterator[None]:
    apps = default_and_current_apps()
    yield
    set_default_and_current_apps(*apps)


@pytest.fixture
def make_shop(project, redis_server):
    def make(broker):
        redis_server.flush()
        plan = None if broker is None else PLAN.format(broker=json.dumps(broker))
        shop = project(plan=plan, tasks=None, environ={"SHOP_PORT": str(redis_server.port)})
        shop.write("shop.py", APP)
        return shop

    return make


@pytest.mark.full
def test_project_adopted_on_one_server_runs_and_reverts_on_another(make_shop, redis_server):
    shop, url = make_shop(None), redis_server.database(4)
    shop.write("Procfile", "worker: celery -A shop worker -P solo --without-mingle\n")
    shop.environ["SHOP_PORT"] = "1"
    assert shop.celeriac("adopt", within=120).returncode == 0
    assert 'broker = "redis://"' in (shop.folder / "celeriac.toml").read_text()

    shop.environ["SHOP_PORT"] = str(redis_server.port)
    up = shop.start_celeriac("up")
    up.wait_for_log("ready: ")
    assert f"broker: {url} (set by the app)" in up.log
    assert "overrides" not in up.log
    shop.celeriac("send", "shop.work", "--countdown", "3600")
    # This leaves a lease on a reply queue, which is not that of a worker.
    shop.celeriac("doctor")
    assert up.stop() == 0

    assert json.loads(shop.celeriac("adopt", "--revert", "--json").stdout) == {"requeued": {"celery": 1}}
    with Redis.from_url(url) as client:
        eventually(lambda: client.llen("celery") == 1)


@pytest.mark.parametrize(
    "broker",
    [STALE, "redis://...", "sqlite:///.celeriac/broker.db", [STALE, "redis://127.0.0.1:2/0"]],
    ids=["stale", "no-address", "file", "unreachable-list"],
)
def test_status_reads_the_apps_broker(make_shop, redis_server, broker):
    shop = make_shop(broker)
    shop.celeriac("send", "shop.work")
    status = json.loads(shop.celeriac("status", "--json").stdout)
    assert status["broker"] == {"url": redis_server.database(4), "because": "set by the app"}
    assert status["queues"][0]["ready"] == 1


@pytest.mark.parametrize("command", ["status", "doctor", "up"])
def test_no_broker_is_guessed_if_the_app_with_its_address_is_broken(make_shop, command):
    shop = make_shop("redis://...")
    del shop.environ["SHOP_PORT"]
    done = shop.celeriac(command)
    assert done.returncode != 0
    assert "APP-037" in done.stderr
    assert "SHOP_PORT" in done.stderr


def test_doctor_names_its_timeout_if_the_app_with_the_address_is_slow(make_shop):
    shop = make_shop("redis://...")
    shop.write("shop.py", "import time\ntime.sleep(600)\n")
    done = shop.celeriac("doctor", "--import-timeout", "0.5")
    assert "APP-037" in done.stderr
    assert "raise --import-timeout" in done.stderr


def test_revert_is_refused_if_the_app_is_broken(make_shop, redis_server):
    shop = make_shop(redis_server.url)
    del shop.environ["SHOP_PORT"]
    assert "APP-011" in shop.celeriac("adopt", "--revert").stderr


@pytest.mark.parametrize("is_set_later", [False, True])
def test_default_stores_of_a_server_follow_the_apps_broker(tmp_path, is_set_later):
    url = "redis://127.0.0.1:2/3"
    app = Celery(set_as_current=False, broker=None if is_set_later else url)
    celeriac.adopt(app, celeriac.Plan(folder=tmp_path, broker=STALE))
    assert app.conf.broker_url == (STALE if is_set_later else url)
    app.conf.broker_url = url
    plan = runtime_of(app).plan
    assert (plan.broker, plan.coordination, plan.results, app.conf.result_backend) == (url,) * 4


def test_operator_and_mounted_console_follow_an_app_that_is_not_configured_yet(tmp_path, redis_server):
    redis_server.flush()
    plan, url = celeriac.Plan(folder=tmp_path, broker=STALE), redis_server.database(4)
    with Celery(set_as_current=False, broker=url) as sender:
        sender.send_task("shop.work")

    def make_app() -> Celery:
        app = Celery(set_as_current=False)
        app.config_from_object({"broker_url": url})
        return celeriac.adopt(app, plan)

    assert {queue.name: queue.ready for queue in Operator(make_app()).queues()}["celery"] == 1
    assert ConsoleContext(plan, make_app, has_own_app=True).plan.broker == url


def test_pool_with_its_own_app_uses_the_broker_of_the_projects_app(make_shop, redis_server):
    shop = make_shop("redis://...")
    shop.write("heavy.py", "from celery import Celery\napp = Celery('heavy')\n")
    shop.write("celeriac.toml", PLAN.format(broker='"redis://..."') + 'app = "heavy"\n')
    worker = shop.start_celeriac("worker", "default")
    worker.wait_for_log("ready.")
    assert f"127.0.0.1:{redis_server.port}/4" in worker.log


def test_stores_in_files_stay_where_they_are(tmp_path):
    declared = celeriac.Plan(folder=tmp_path)
    app = celeriac.adopt(Celery(set_as_current=False, broker=STALE), declared)
    assert app.conf.result_backend.startswith("sqlite:")
    plan = runtime_of(app).plan
    assert (plan.broker, plan.coordination) == (STALE, declared.coordination)


@pytest.mark.parametrize(
    ("url", "written"),
    [
        ("redis://:secret@localhost:6380/2", "redis://"),
        ("pyamqp://guest@localhost:5672//", "pyamqp://"),
        ("rediss://cache.internal/0?ssl_cert_reqs=required", "rediss://..."),
        ("db+postgresql://shop:secret@db/shop", "db+postgresql://..."),
        ("sqs://key:secret@", "sqs://"),
        ("django-db", "django-db"),
        ("db+sqlite:///results.db", "db+sqlite:///results.db"),
    ],
)
def test_plan_keeps_only_the_kind_of_a_server(url, written):
    assert remove_address(url) == written


def test_current_app_proxy_is_adopted_as_its_app(tmp_path):
    app = Celery("shop", broker="memory://")
    assert celeriac.adopt(current_app, celeriac.Plan(folder=tmp_path)) is app
    assert runtime_of(app).plan.broker == "memory://"


@pytest.mark.full
def test_project_built_on_current_app_is_adopted(project):
    shop = project(plan=None, tasks=None)
    shop.write(
        "shop.py", 'from celery import Celery, current_app\nCelery(broker="memory://")\napp = current_app\n'
    )
    report = json.loads(shop.celeriac("adopt", "-A", "shop", "--json", within=120).stdout)
    assert (report["differences"], report["sender_line"]) == ([], "import celeriac; celeriac.adopt(app)")
    assert shop.celeriac("check").returncode == 0
