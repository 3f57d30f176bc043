"""The doctor's rules for a PostgreSQL broker."""

from contextlib import ExitStack, closing
from uuid import uuid4

import psycopg
import pytest

from celeriac import Plan, Pool, Queue, create_app
from celeriac.doctor import run_rules, select_rules
from celeriac.doctor.rules import postgres as rules
from celeriac.runtime import System
from servers.pgbouncer_server import running_pgbouncer
from servers.postgres_server import running_postgres


def findings(url: str, rule: str, **fields):
    plan = Plan(broker=url, **fields)
    report = run_rules(System(plan, lambda: create_app(plan)), rules=select_rules([rule]), within_s=60)
    assert report.unjudged == ()
    return report.findings


@pytest.fixture
def admin(postgres_url):
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def role(admin):
    name = f"worker_{uuid4().hex}"
    admin.execute(f"CREATE ROLE {name} LOGIN")
    return name


def as_role(url: str, role: str) -> str:
    return url.replace("://postgres@", f"://{role}@")


@pytest.mark.parametrize(
    "rule",
    [
        "postgres-privileges",
        "postgres-read-only",
        "postgres-pooler",
        "postgres-unsynced",
        "postgres-schema-shared",
    ],
)
def test_healthy_server_has_no_findings_and_is_not_changed(rule, postgres_url, admin):
    assert findings(postgres_url, rule) == ()
    assert admin.execute("SELECT to_regnamespace('celeriac')").fetchone() == (None,)


def test_backend_that_holds_back_vacuum_is_named(postgres_url, admin, role, monkeypatch):
    monkeypatch.setattr(rules, "_MOMENT_S", 0.0)
    monkeypatch.setattr(rules, "_ADVICE_TRANSACTIONS", 20)
    with psycopg.connect(postgres_url, application_name="monthly report") as report:
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        pid = report.info.backend_pid
        for _ in range(20):
            admin.execute("SELECT pg_current_xact_id()")
        for url, sees_age in ((postgres_url, True), (as_role(postgres_url, role), False)):
            finding = findings(url, "postgres-vacuum-blocked")[0]
            assert f'backend {pid} (application "monthly report", user postgres)' in finding.message
            assert f"pg_terminate_backend({pid})" in finding.fix
            assert (finding.facts["age_s"] is not None) == sees_age
        report.rollback()
        assert pid not in [
            finding.facts["pid"] for finding in findings(postgres_url, "postgres-vacuum-blocked")
        ]


def test_each_missing_privilege_comes_with_the_grant_that_fixes_it(postgres_url, admin, role, tmp_path):
    url = as_role(postgres_url, role)
    (finding,) = findings(url, "postgres-privileges")
    assert finding.fix.startswith("GRANT CREATE ON DATABASE")
    with closing(create_app(Plan(broker=postgres_url, folder=tmp_path))) as app:
        app.send_task("shop.add")
    for problem in ("use the schema", "read and write celeriac_"):
        (finding,) = findings(url, "postgres-privileges")
        assert problem in finding.message
        admin.execute(finding.fix)
    assert findings(url, "postgres-privileges") == ()


@pytest.mark.parametrize(
    ("setting", "rule", "level"),
    [
        ("default_transaction_read_only = on", "postgres-read-only", "trouble"),
        ("synchronous_commit = off", "postgres-unsynced", "advice"),
    ],
)
def test_unsafe_setting_is_reported(setting, rule, level, postgres_url, admin):
    admin.execute(f"ALTER DATABASE {admin.info.dbname} SET {setting}")
    (finding,) = findings(postgres_url, rule)
    assert finding.level == level


def test_plan_is_compared_with_the_connection_limits(postgres_url, admin, role):
    def pools(replicas: int):
        return {
            "queues": {"a": Queue()},
            "pools": {"a": Pool(queues=("a",), concurrency=2, replicas=replicas)},
        }

    (finding,) = findings(postgres_url, "postgres-connections", **pools(500))
    assert finding.facts["needed"] > 500
    admin.execute(f"ALTER ROLE {role} CONNECTION LIMIT 3")
    (finding,) = findings(as_role(postgres_url, role), "postgres-connections", **pools(1))
    assert finding.facts["connection_limit"] == 3


def test_crowded_server_of_another_store_is_reported_once(tmp_path):
    with running_postgres({"max_connections": "23"}) as server, ExitStack() as stack:
        url = server.new_database()
        stores = {"folder": tmp_path, "state": url, "coordination": url}
        assert findings("sqlite:///broker.db", "store-connections", **stores) == ()
        for _ in range(16):
            stack.enter_context(psycopg.connect(url))
        (finding,) = findings("sqlite:///broker.db", "store-connections", **stores)
        assert finding.facts["max_connections"] == 20
        assert findings(url, "store-connections", **stores) == ()


def test_pooler_is_detected(postgres_url, tmp_path):
    with running_pgbouncer(postgres_url, tmp_path, sessions=2) as url:
        (finding,) = findings(url, "postgres-pooler")
    assert "poll" in finding.message


def test_plan_that_consumes_from_the_same_schema_is_named(postgres_url):
    options = {"celery": {"broker_transport_options": {"lease": 600}}}
    with (
        closing(create_app(Plan(name="billing", broker=postgres_url, **options))) as app,
        app.connection_for_read() as connection,
    ):
        connection.default_channel.basic_get("celery")
        assert findings(postgres_url, "postgres-schema-shared", name="billing") == ()
        (finding,) = findings(postgres_url, "postgres-schema-shared", name="shop")
        assert finding.facts == {"plans": "billing"}
    assert findings(postgres_url, "postgres-schema-shared", name="shop") == ()


def test_readings_of_a_new_process_can_import_the_driver_concurrently(project, postgres_url):
    done = project(plan=f'[celeriac]\nname = "shop"\nbroker = "{postgres_url}"\n').celeriac("doctor")
    assert "rules checked" in done.stdout, done.stderr
    assert "cannot import" not in done.stdout
