"""PostgreSQL URLs in a plan: parsing, the stores that default to the broker, and errors."""

import pytest

from celeriac.plan import Plan, check
from celeriac.plan.extras import MODULES
from celeriac.plan.postgres import parse_broker_url, parse_url

PRIMARY = {"target_session_attrs": "read-write"}


@pytest.mark.parametrize(
    ("broker", "stores"),
    [
        ("postgresql://u:p@h/shop", "postgresql://u:p@h/shop?schema=celeriac"),
        ("postgres://h/shop?sslmode=require", "postgres://h/shop?sslmode=require&schema=celeriac"),
        ("postgresql+psycopg://h/shop?schema=jobs", "postgresql+psycopg://h/shop?schema=jobs"),
        ("postgresql:///shop?", "postgresql:///shop?schema=celeriac"),
        ("django://default", "django://default?schema=celeriac"),
    ],
)
def test_stores_default_to_the_schema_of_the_broker(broker, stores):
    plan = Plan(broker=broker)
    assert (plan.results, plan.state, plan.coordination) == (stores,) * 3
    assert parse_url(stores).schema == parse_broker_url(broker).schema
    assert check(plan) == []


def test_coordination_stays_on_the_broker_if_the_records_are_in_a_file():
    plan = Plan(broker="postgresql://h/shop", state="sqlite:///records.db")
    assert plan.coordination == "postgresql://h/shop?schema=celeriac"


@pytest.mark.parametrize(
    ("url", "parameters"),
    [
        (
            "postgresql://ann:p%40ss@db:6432/my%20shop?schema=jobs",
            {"user": "ann", "password": "p@ss", "dbname": "my shop", "host": "db", "port": "6432"},
        ),
        ("postgresql://a,[::1]:5433/shop", {"dbname": "shop", "host": "a,::1", "port": ",5433", **PRIMARY}),
        ("postgresql:///shop?host=a:1&host=b:2", {"dbname": "shop", "host": "a,b", "port": "1,2", **PRIMARY}),
        ("postgresql:///shop?host=/run/postgresql", {"dbname": "shop", "host": "/run/postgresql"}),
        ("postgresql://", {}),
        ("postgresql://?password=a+b%2Bc%20d=&ssl=true&", {"password": "a+b+c d=", "sslmode": "require"}),
        ("postgresql://?options=-c+TimeZone%3DUTC+3+-c+jit%3Doff", {"options": "-c TimeZone=UTC+3 -c jit=off"}),
    ],
)  # fmt: skip
def test_url_becomes_connection_parameters(url, parameters):
    assert parse_url(url).connect_arguments() == parameters


@pytest.mark.parametrize(
    ("broker", "hint"),
    [
        ("postgresql://u:hunter2secret@h:99999/shop", "port"),
        ("postgresql://h:port/shop", "port"),
        ("postgresql://u:hunter2secret@h/shop?schema=a;drop", "schema"),
        ("postgresql://h/shop?schema=", "schema"),
        ("postgresql://h/shop?schema=pg_jobs", "schema"),
        ("postgresql://h/shop?shema=jobs", 'write "schema"'),
        ("postgresql://h/shop?sslmode=yes", "verify-full"),
        ("postgresql://h/shop?ssl=false", "write sslmode="),
        ("postgresql://h/shop?sslmode", "without a value"),
        ("postgresql://a/shop;postgresql://b/shop", "host1,host2"),
        ("django://u:hunter2secret@h/shop", "django://ALIAS"),
    ],
)
def test_malformed_broker_url_is_reported_once(broker, hint):
    (problem,) = check(Plan(broker=broker))
    assert (problem.code, problem.at) == ("PLAN-252", "Plan.broker")
    assert hint in str(problem)
    assert "hunter2secret" not in str(problem)


def test_missing_psycopg_is_reported_at_the_broker(monkeypatch):
    monkeypatch.setitem(MODULES, "postgres", "no_such_package")
    (problem,) = check(Plan(broker="postgresql://h/shop"), installed=True)
    assert (problem.code, problem.at) == ("PLAN-190", "Plan.broker")
    assert "[postgres]" in problem.fix
