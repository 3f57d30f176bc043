"""A plan whose coordination store has changed: what is reported, and `move --coordination`."""

from __future__ import annotations

import logging
from contextlib import ExitStack, closing
from uuid import uuid4

import psycopg
import pytest

from celeriac import Operator, Plan, Policy, Schedule, sleep, step
from celeriac.app.store_locations import StoreLocations, record_stores
from celeriac.control.storage.moving import forget_former_stores, move_coordination
from celeriac.doctor import run_rules, select_rules
from celeriac.doctor.postgres_tables import find_exposed_tables
from celeriac.doctor.release import check_release
from celeriac.errors import CommandError
from celeriac.records import DeadLetterStore, LetterFilter
from servers.inline_shop import Shop

DAILY = Schedule(task="b", cron="@daily")


@pytest.fixture
def deploy(tmp_path, redis_server):
    """Return a function that opens a release on a new host, with Redis as the broker."""
    redis_server.flush()

    def open_shop(**plan):
        folder = tmp_path / uuid4().hex
        folder.mkdir()
        shop = Shop(folder, Policy(concurrency=1), broker=redis_server.url, results=redis_server.url, **plan)
        stack.callback(shop.flow.context.close)
        stack.enter_context(shop.app)
        return shop

    with ExitStack() as stack:
        yield open_shop


def contents(plan):
    return [store.trouble or store.contents for store in StoreLocations(plan).find_former_stores()]


def diagnose(plan):
    """Run the rule as the console and the notifier do, in each of their checks."""
    report = run_rules(plan, None, (), select_rules(["plan"]), within_s=60)
    assert report.unjudged == ()
    return [(finding.code, finding.level) for finding in report.findings]


def test_work_that_setting_state_leaves_behind_is_reported_and_moved(deploy, postgres_url, caplog):
    steps = []

    def resumable():
        step("first", steps.append, "first")
        sleep("nap", "1h")

    old = deploy()  # Like a release that keeps no record.
    Operator(old.app).set_schedule("daily", DAILY)
    old.task(resumable).delay()
    old.work(lambda: steps)
    for number in range(3):
        old.a.delay(number)

    new = deploy(state=postgres_url)
    new.task(resumable)
    with caplog.at_level(logging.WARNING):
        record_stores(new.plan)
    assert "1 stored schedule, 2 blocked tasks, 1 checkpointed task" in caplog.text
    report = check_release(new.plan, new.app, lambda _: new.app)
    assert (report.verdict, [error.code for error in report.errors()]) == ("broken", ["PLAN-360"])
    assert diagnose(new.plan) == [("PLAN-360", "trouble")]

    moved = move_coordination(new.plan, None, lambda: new.app)

    assert (moved.schedules, moved.unseen) == (("daily",), ())
    assert contents(new.plan) == diagnose(new.plan) == []
    assert Operator(new.app).get_schedule("daily") == DAILY
    assert new.work(lambda: len(new.ran) == 3) == [0, 1, 2]


def test_store_that_has_left_the_plan_is_remembered_by_other_hosts(deploy, redis_server):
    old = deploy(coordination=redis_server.database(5))
    record_stores(old.plan)
    new = deploy(coordination=redis_server.database(6))
    record_stores(new.plan)
    assert contents(new.plan) == []

    # The web application has not been deployed yet.
    Operator(old.app).set_schedule("late", DAILY)
    assert contents(deploy(coordination=redis_server.database(6)).plan) == [("1 stored schedule",)]

    assert forget_former_stores(new.plan) == [redis_server.database(5)]
    assert contents(deploy(coordination=redis_server.database(6)).plan) == []


def test_target_of_a_move_is_remembered_before_any_process_has_used_it(deploy, redis_server):
    first = deploy(coordination=redis_server.database(5))
    record_stores(first.plan)
    Operator(first.app).set_schedule("daily", DAILY)
    second = deploy(coordination=redis_server.database(6))
    move_coordination(second.plan, None, lambda: second.app)

    assert contents(deploy(coordination=redis_server.database(7)).plan) == [("1 stored schedule",)]


def test_another_url_of_the_same_store_is_no_change(deploy, redis_server):
    old = deploy()
    record_stores(old.plan)
    Operator(old.app).set_schedule("daily", DAILY)
    new = deploy(coordination=redis_server.url.replace("127.0.0.1", "localhost"))
    assert contents(new.plan) == []
    with pytest.raises(CommandError, match="UP-130"):
        move_coordination(new.plan, old.plan.coordination, lambda: new.app)
    assert Operator(new.app).get_schedule("daily") == DAILY


def test_recorded_postgres_store_without_a_password_is_inspected(tmp_path, postgres_url):
    old = Shop(tmp_path, state=postgres_url)
    with old.app:
        record_stores(old.plan)
        Operator(old.app).set_schedule("daily", DAILY)
    assert contents(Plan(folder=tmp_path)) == [("1 stored schedule",)]


def test_password_is_not_recorded_and_its_store_is_not_called_empty(tmp_path, postgres_url, caplog):
    record_stores(Plan(state=postgres_url.replace("postgres@", "postgres:first-secret@"), folder=tmp_path))
    assert contents(Plan(state=postgres_url.replace("postgres@", "postgres:rotated@"), folder=tmp_path)) == []
    assert b"secret" not in b"".join(file.read_bytes() for file in (tmp_path / ".celeriac").iterdir())

    record_stores(Plan(folder=tmp_path))

    assert contents(Plan(folder=tmp_path)) == ["its password is not recorded"]
    assert "[celeriac].state has changed" in caplog.text


@pytest.mark.parametrize(("suffix", "is_exposed"), [("", False), ("?schema=public", True)])
def test_doctor_names_a_role_that_can_read_the_tables(tmp_path, postgres_url, suffix, is_exposed):
    role, plan = f"anon_{uuid4().hex}", Plan(state=postgres_url + suffix, folder=tmp_path)
    with psycopg.connect(postgres_url, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {role}")
        admin.execute(f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO {role}")
        admin.execute("CREATE TABLE orders ()")
        record_stores(plan)
        with closing(DeadLetterStore(plan.state)) as records:
            records.count(LetterFilter())

        warnings = find_exposed_tables(plan)

        assert [role in warning.message for warning in warnings] == [True] * is_exposed
        assert diagnose(plan) == [("PLAN-362", "advice")] * is_exposed
        for warning in warnings:
            assert "public.letters" in warning.fix
            assert "orders" not in warning.fix
            admin.execute(warning.fix.partition("run: ")[2])
    assert find_exposed_tables(plan) == []
