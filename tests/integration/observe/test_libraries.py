"""Every feature works beside the libraries that hook into Celery. scripts/test-libraries has the optional ones."""

import json
import sys
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import psycopg
import pytest

from applications import typical
from servers.http_receiver import running_http_receiver
from support.waiting import eventually

TENANTS = ("north", "south")
PLAN = """\
[celeriac]
name = "shop"
app = "shop_tasks:app"
broker = "{broker}"
results = "{results}"
coordination = "{coordination}"
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 2
[payloads]
store = "payloads"
over = "100KiB"
[tasks]
"shop.limited" = {{ concurrency = 1 }}
"shop.debounced" = {{ key = "value.account", debounce = {{ key = "value.account", quiet = "100ms" }} }}
"shop.replaced" = {{ key = "value.account", unique = {{ key = "value.account", on_conflict = "replace" }} }}
"shop.batched" = {{ batch = {{ size = 3, wait = "1h" }} }}
"shop.retried" = {{ retry = {{ backoff = "10ms", on = ["builtins.ConnectionError"] }} }}
"shop.singleton*" = {{ retry = {{ backoff = "10ms" }} }}
"""
DJANGO_SETTINGS = """\
INSTALLED_APPS = SHARED_APPS = TENANT_APPS = ["django_tenants", "customers", "django.contrib.contenttypes"]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Customer"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {{"default": {{
    "ENGINE": "django_tenants.postgresql_backend",
    "NAME": "{dbname}", "USER": "{user}", "HOST": "{host}", "PORT": "{port}",
}}}}
"""
CUSTOMERS = "from django_tenants.models import TenantMixin\nclass Customer(TenantMixin): ...\n"
#: What each tenant's calls do.
EXPECTED = Counter(
    request=1, deferred=2, retried=3, charged=1, child=1, shipped=1, failing=2, large=1,
    limited=3, debounced=1, replaced=1, batched=1,
)  # fmt: skip


def optional(module: str):
    is_missing = find_spec(module.partition(".")[0]) is None or find_spec(module) is None
    return pytest.param(
        module.partition(".")[0], marks=pytest.mark.skipif(is_missing, reason="run scripts/test-libraries")
    )


class Shop:
    def __init__(self, project, stores, library, **environ):
        # Only Redis gets pickled results. Its backend keeps a record of its own beside each result.
        serializer = "pickle" if stores["results"].startswith("redis") else "json"
        environ |= {"LIBRARY": library, "RESULT_SERIALIZER": serializer, "C_FORCE_ROOT": "1"}
        tasks = Path(__file__).with_name("libraries_app.py").read_text()
        self.project = project(plan=PLAN.format(**stores), tasks=tasks, environ=environ)
        self.project.write("typical.py", Path(typical.__file__).read_text())
        self.project.write("web/.keep", "")

    def send(self, code):
        """Run a sender, which starts in another directory than the worker."""
        program = f"import os; os.chdir('web')\nfrom shop_tasks import *\n{code}"
        done = self.project.run(sys.executable, "-c", program, within=120)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start_worker(self):
        self.worker = self.project.start_celeriac("worker", "web")
        self.worker.wait_for_log("ready.")

    def lines(self, name):
        path = self.project.folder / name
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def done_for(self, tenant):
        return Counter(what for what, owner, *_ in self.lines("notes") if owner == tenant)

    def run_every_feature(self):
        """Send each tenant's calls, replay those that fail, and check that each ran for its tenant, in its trace."""
        # The worker starts afterwards, so that the duplicates are merged however slow the sender is.
        ids = self.send(f"for tenant in {TENANTS}: print(*send_everything(tenant))").split()
        self.start_worker()
        eventually(lambda: self.worker.log.count("is now dead letter") == len(TENANTS), within=90)
        states = f"[app.AsyncResult(each).state for each in {ids}]"
        assert self.send(f"print({states}.count('FAILURE'))") == f"{len(TENANTS)}\n"
        self.project.write("repaired", "")
        replayed = self.project.celeriac("dead", "replay", "--task", "shop.failing", "--yes", anew=True)
        assert replayed.returncode == 0, replayed.stderr

        def assert_done():
            assert [self.done_for(tenant) for tenant in TENANTS] == [EXPECTED] * len(TENANTS), self.worker.log
            return True

        eventually(assert_done, within=90)
        for tenant in TENANTS:
            notes = [note for note in self.lines("notes") if note[1] == tenant]
            values = {what: value for what, _, value, _ in notes}
            assert [values[what]["version"] for what in ("debounced", "replaced")] == [2, 2]
            assert [each["version"] for each in values["batched"]] == [0, 1, 2]
            assert values["large"] == 200_000
            assert [what for what, *_, trace in notes if trace != notes[0][3]] == []


@pytest.mark.full(except_for=["redis"])
def test_every_feature_works_in_the_typical_application(project, stores):
    shop = Shop(project, stores, "sentry")
    shop.run_every_feature()
    assert shop.worker.stop() == 0
    errors = [event for kind, event in shop.lines("sentry.jsonl") if kind == "event"]
    assert [error["exception"]["values"][-1]["type"] for error in errors] == ["ValueError"] * len(TENANTS)


@pytest.mark.full
@pytest.mark.parametrize("library", [optional("opentelemetry.instrumentation")])
def test_every_feature_works_with_opentelemetry(project, stores, library):
    Shop(project, stores, library).run_every_feature()


@pytest.mark.full
@pytest.mark.parametrize("library", [optional("ddtrace")])
def test_every_feature_works_with_datadog(project, stores, library):
    with running_http_receiver() as agent:
        quiet = ("INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING")
        environ = {f"DD_{feature}_ENABLED": "false" for feature in quiet}
        environ |= {"DD_TRACE_AGENT_URL": f"http://127.0.0.1:{agent.port}"}
        Shop(project, stores, library, DD_CELERY_DISTRIBUTED_TRACING="true", **environ).run_every_feature()
        eventually(lambda: any(b"celery.run" in body and b"shop.child" in body for _, body in agent.posts))


@pytest.mark.full
@pytest.mark.parametrize("library", [optional("tenant_schemas_celery")])
def test_every_feature_runs_in_its_tenants_schema(project, stores, library, postgres_server):
    url = postgres_server.new_database()
    with psycopg.connect(url) as database:
        database.execute("CREATE TABLE customers_customer (id serial, schema_name text)")
        database.execute(
            "INSERT INTO customers_customer (schema_name) SELECT unnest(%s::text[])", [list(TENANTS)]
        )
    shop = Shop(project, stores, library, DJANGO_SETTINGS_MODULE="settings")
    shop.project.write("settings.py", DJANGO_SETTINGS.format(**psycopg.conninfo.conninfo_to_dict(url)))
    shop.project.write("customers/models.py", CUSTOMERS)
    shop.run_every_feature()


@pytest.mark.full
@pytest.mark.parametrize("stores", ["redis"], indirect=True)
@pytest.mark.parametrize("library", [optional("celery_singleton")])
def test_a_singleton_task_is_retried_and_releases_its_lock(project, stores, library):
    shop = Shop(project, stores, library)
    shop.start_worker()
    shop.send("singleton.delay().get(timeout=60)")
    eventually(
        lambda: shop.send("singleton.delay().get(timeout=60)") or shop.done_for(None)["singleton"] >= 3
    )
