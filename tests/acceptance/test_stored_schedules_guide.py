"""Web applications that manage stored schedules, as in the guides, with a real beat and a real worker."""

import json
import re
import sys
from pathlib import Path

import psycopg
import pytest

from servers.redis_tls_server import running_tls_redis

GUIDE = Path(__file__).parents[2] / "docs/how-to/stored-schedules.md"
CLIENT = """
from fastapi.testclient import TestClient
from celeriac import Schedule
from web import api, operator

client = TestClient(api)
assert client.put("/customers/1/report?zone=Mars/Base").status_code == 422
for customer in (1, 2):
    assert client.put(f"/customers/{customer}/report?zone=Asia/Tokyo").is_success
assert client.delete("/customers/2/report").is_success
assert [report.name for report in operator.schedules(search="report")] == ["report-1"]
assert not operator.set_schedule("report-1", operator.get_schedule("report-1"))
operator.set_schedule("often", Schedule(task="tasks.report", every="1s", args=[7]))
"""


@pytest.mark.full
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres"])
def test_the_guide_works(broker, project, request, eventually):
    shop, url = project(), None
    if broker == "postgres":
        url = request.getfixturevalue("postgres_url")
    elif broker == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        url = server.url
    for name, text in re.findall(r"`([\w.]+)`:\n\n```\w+\n(.*?)```", GUIDE.read_text(), re.DOTALL):
        if url:
            text = text.replace('name = "shop"', f'name = "shop"\nbroker = "{url}"')  # noqa: PLW2901
        if name == "celeriac.toml":
            # This test reads the task's return value from the log, which hides it by default.
            text += '[records]\narguments = "full"\n'  # noqa: PLW2901
        shop.write(name, text)
    up = shop.start("celeriac", "up")
    shop.write("client.py", CLIENT)
    client = shop.run(sys.executable, "client.py")
    assert client.returncode == 0, client.stderr
    eventually(lambda: re.search(r"report for 7, due at 20[\d :-]+\+00:00", up.log), within=60)
    assert shop.celeriac("schedule", "delete", "often").stdout == "deleted often\n"

    backfill = shop.celeriac("schedule", "run", "report-1", "--from", "2026-01-05", "--to", "2026-01-11")
    assert "sent 1 of 1 past occurrence" in backfill.stdout, backfill.stderr
    eventually(lambda: "report for 1, due at 2026-01-05 00:00:00+00:00" in up.log, within=60)

    shop.write("tasks.py", (shop.folder / "tasks.py").read_text().replace("int)", "int, month: int)"))
    checked = shop.celeriac("check", "--pending")
    assert 'schedule "report-1"' in checked.stdout + checked.stderr
    if broker == "redis":
        moved = shop.celeriac("move", "--to", "sqlite:///new.db", "--json")
        assert json.loads(moved.stdout)["schedules"] == ["report-1"], moved.stderr


TASKS = """
import celeriac

@celeriac.task(name="shop.report")
def report(customer):
    print(f"report for {customer}", flush=True)
    assert customer != "failing"
"""
PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
{stores}
[queues.default]
[pools.web]
queues = ["default"]
executor = "threads"
"""
SITES = {
    "django": """
import os, django
from django.conf import settings
from psycopg.conninfo import conninfo_to_dict

given = conninfo_to_dict(os.environ["DATABASE_URL"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": given.pop("dbname"), "OPTIONS": given}
settings.configure(
    DATABASES={"default": {**database, "ATOMIC_REQUESTS": True}}, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"],
    SECRET_KEY="test", INSTALLED_APPS=["celeriac.integrations.django", "django_celery_beat"],
)
django.setup()
from django.core.management import call_command
from django.db import connection
from django.http import HttpResponse
from django.test import Client
from django.urls import path

def view(request, customer):
    connection.cursor().execute("INSERT INTO customers VALUES (%s)", [customer])
    subscribe("default", customer)
    return HttpResponse()

urlpatterns = [path("<customer>", view)]
call_command("migrate", verbosity=0)
client = Client(raise_request_exception=False)
""",
    "fastapi": """
import os, psycopg
from fastapi import FastAPI
from fastapi.testclient import TestClient

api = FastAPI()

@api.post("/{customer}")
def view(customer: str):
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        connection.execute("INSERT INTO customers VALUES (%s)", [customer])
        subscribe(connection, customer)

client = TestClient(api, raise_server_exceptions=False)
""",
}
REQUESTS = """
import celeriac
from shop_tasks import report

operator = celeriac.Operator(report.app)

def subscribe(database, customer):
    with celeriac.outbox(database):
        operator.set_schedule(customer, celeriac.Schedule(task=report.name, every="1s", args=[customer]))
    operator.schedules()
    assert customer != "declined"

assert [client.post(f"/{customer}").status_code for customer in ("declined", "paying")] == [500, 200]
"""


@pytest.mark.full
@pytest.mark.parametrize("site", SITES)
@pytest.mark.parametrize("broker", ["redis", "postgres", "rabbitmq"])
def test_site_beat_and_worker_need_no_shared_directory(
    site, broker, project, request, postgres_url, eventually
):
    stores = f'broker = "{postgres_url}"'
    if broker == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        stores = f'broker = "{server.url}"'
    elif broker == "rabbitmq":
        stores = (
            f'broker = "{request.getfixturevalue("rabbitmq_server").new_vhost()}"\nstate = "{postgres_url}"'
        )
    stores += f'\n[sending.outbox]\ndatabase = "{postgres_url}?schema=celeriac"'
    web, beat, worker = (
        project(plan=PLAN.format(stores=stores), tasks=TASKS, environ={"DATABASE_URL": postgres_url})
        for _ in range(3)
    )
    beat.start_celeriac("beat")
    running = worker.start_celeriac("worker", "web")
    with psycopg.connect(postgres_url, autocommit=True) as database:
        database.execute("CREATE TABLE customers (name text)")
        web.write("site_test.py", SITES[site] + REQUESTS)
        done = web.run(sys.executable, "site_test.py", within=120)
        assert done.returncode == 0, done.stderr
        assert database.execute("SELECT name FROM customers").fetchall() == [("paying",)]
    eventually(lambda: "report for paying" in running.log, within=90)
    assert "report for declined" not in running.log


@pytest.mark.full
def test_heroku_recipe_works_with_a_self_signed_certificate(project, postgres_url, tmp_path, eventually):
    recipe = GUIDE.with_name("deploy.md").read_text().partition("## Heroku")[2]
    procfile, stores = re.findall(r"```\w+\n(?:\[celeriac\]\n)?(.*?)```", recipe, re.DOTALL)[:2]
    with running_tls_redis(tmp_path) as redis, psycopg.connect(postgres_url, autocommit=True) as database:
        database.execute("CREATE TABLE alembic_version AS SELECT 'theirs' AS version_num")
        environ = {
            "DYNO": "web.1",
            "REDIS_URL": redis.url().partition("/0?")[0],
            "DATABASE_URL": postgres_url.replace("postgresql:", "postgres:"),
        }
        web, *dynos = (
            project(plan=PLAN.format(stores=stores), tasks=TASKS, environ=environ) for _ in range(4)
        )
        for dyno, line in zip(dynos, procfile.splitlines(), strict=True):
            dyno.start_celeriac(*line.split()[2:])
        assert web.celeriac("check").returncode == 0
        assert (
            web.celeriac("schedule", "set", "often", "shop.report", "failing", "--every", "2s").returncode
            == 0
        )
        eventually(lambda: "shop.report" in web.celeriac("dead", "list").stdout, within=90)
        assert database.execute("SELECT * FROM alembic_version").fetchall() == [("theirs",)]
