"""A plan whose coordination store has changed: what is reported, and `move --coordination`."""

import logging
import shutil
import time
from contextlib import ExitStack, closing
from datetime import timedelta
from uuid import uuid4

import psycopg
import pytest

from applications.inline_shop import Shop
from celeriac import Operator, Plan, Policy, Schedule, sleep, step
from celeriac.app.deployment.former_stores import find_former_stores, record_stores
from celeriac.app.deployment.store_record import StoreRecord
from celeriac.control.policies.pausing import pause, resume
from celeriac.control.storage.moving import forget_former_stores, move_between_brokers, move_coordination
from celeriac.coordination import ABSENT
from celeriac.doctor import run_rules, select_rules
from celeriac.doctor.readings.postgres_tables import find_exposed_tables
from celeriac.doctor.release_checks.pending_work import check_release
from celeriac.endings.documents import is_revoked_since, store_revocations
from celeriac.errors import CommandError
from celeriac.flow.interventions.overrides import PauseAndOverrideStore
from celeriac.records import DeadLetterStore, LetterFilter
from celeriac.runtime import System
from celeriac.schedule.leadership import beat_lease_name
from celeriac.schedule.ledger import LedgerEntry, ScheduleLedger, ScheduleState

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
    return [store.trouble or store.contents for store in find_former_stores(StoreRecord(plan))]


def diagnose(plan):
    """Run the rule as the console and the notifier do, in each of their checks."""
    report = run_rules(System(plan), (), select_rules(["plan"]), within_s=60)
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

    moved = move_coordination(System.loaded(new.plan, new.app), None)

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

    with pytest.raises(CommandError, match=r"(?s)UP-880.*1 stored schedule"):
        forget_former_stores(new.plan)
    assert forget_former_stores(new.plan, abandons_work=True).forgotten == [redis_server.database(5)]
    assert contents(deploy(coordination=redis_server.database(6)).plan) == []


def test_target_of_a_move_is_remembered_before_any_process_has_used_it(deploy, redis_server):
    first = deploy(coordination=redis_server.database(5))
    record_stores(first.plan)
    Operator(first.app).set_schedule("daily", DAILY)
    second = deploy(coordination=redis_server.database(6))
    move_coordination(System.loaded(second.plan, second.app), None)

    assert contents(deploy(coordination=redis_server.database(7)).plan) == [("1 stored schedule",)]


def test_another_url_of_the_same_store_is_no_change(deploy, redis_server):
    old = deploy()
    record_stores(old.plan)
    Operator(old.app).set_schedule("daily", DAILY)
    new = deploy(coordination=redis_server.url.replace("127.0.0.1", "localhost"))
    assert contents(new.plan) == []
    with pytest.raises(CommandError, match="UP-130"):
        move_coordination(System.loaded(new.plan, new.app), old.plan.coordination)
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


def begin_schedule(shop):
    """Store the first position of the plan's schedule, as a beat does."""
    state = ScheduleState(text="daily", settled=1.0)
    ScheduleLedger(shop.flow.store, shop.plan.name).write(LedgerEntry("daily", state, ABSENT), state)


def interventions(shop):
    context = shop.flow.context
    context.overrides.refresh()
    overrides = PauseAndOverrideStore(shop.plan.name, context.store).limit_overrides()
    schedule = ScheduleLedger(context.store, shop.plan.name).read("daily").entry
    return list(context.overrides.active_pauses()), list(overrides), schedule.paused_at is not None


@pytest.mark.parametrize("has_new_beat", [False, True])
def test_interventions_move_once_and_move_back_as_they_are_then(deploy, redis_server, has_new_beat):
    old, new = (deploy(coordination=redis_server.database(it), schedules={"daily": DAILY}) for it in (5, 6))
    record_stores(old.plan)
    begin_schedule(old)
    if has_new_beat:
        begin_schedule(new)
    operator = Operator(old.app)
    pause(System.loaded(old.plan, old.app), ["task:b"])
    operator.pause_schedule("daily")
    operator.set_limit("a", concurrency=3)
    store_revocations(old.flow.context, ["unsent"])
    assert contents(new.plan) == [("1 pause", "1 limit override", "1 cancellation", "1 paused schedule")]

    moved = move_coordination(System.loaded(new.plan, new.app), None)

    assert (moved.others, moved.unseen) == (("1 pause", "1 limit override", "1 cancellation"), ())
    assert interventions(new) == (["task:b"], ["a"], True)
    assert is_revoked_since(new.flow.context, "unsent", time.time() - 600)

    operator = Operator(new.app)
    resume(System.loaded(new.plan, new.app), ["task:b"])
    operator.resume_schedule("daily")
    operator.set_limit("a")
    move_coordination(System.loaded(new.plan, new.app), None)
    assert interventions(new) == ([], [], False)
    move_coordination(System.loaded(old.plan, old.app), None)
    assert interventions(old) == ([], [], False)


def test_copy_of_a_deployment_does_not_take_its_work(deploy, redis_server, tmp_path):
    production = deploy()
    record_stores(production.plan)
    Operator(production.app).set_schedule("daily", DAILY)
    folder = shutil.copytree(production.plan.folder, tmp_path / "staging")
    staging = Shop(folder, broker=redis_server.database(5))
    with staging.app, closing(staging.flow.context):
        record_stores(staging.plan)
        assert diagnose(staging.plan) == [("PLAN-368", "advice")]
        assert (
            "another deployment"
            in move_coordination(System.loaded(staging.plan, staging.app), None).unseen[0]
        )

        term = production.flow.store.acquire(
            beat_lease_name(production.plan.name), "beat", timedelta(hours=1)
        )
        with pytest.raises(CommandError, match="UP-136"):
            move_coordination(System.loaded(staging.plan, staging.app), redis_server.url)
        assert Operator(production.app).get_schedule("daily") == DAILY

        production.flow.store.release(term)
        assert move_coordination(System.loaded(staging.plan, staging.app), redis_server.url).schedules == (
            "daily",
        )


@pytest.fixture
def running_workers(monkeypatch):
    monkeypatch.setattr("celeriac.control.storage.moving._has_consumers", lambda *_: True)


@pytest.mark.usefixtures("running_workers")
@pytest.mark.parametrize("difference", ["state", "environment"])
def test_live_broker_is_moved_only_to_where_its_own_deployment_began_to_move_it(
    deploy, redis_server, postgres_url, tmp_path, difference
):
    old = deploy(**{difference: postgres_url if difference == "state" else "production"})
    record_stores(old.plan)
    new = Plan(folder=tmp_path, broker=redis_server.database(5), environments=("production",))
    with pytest.raises(CommandError, match="UP-136"):
        move_between_brokers(new, redis_server.url, new.broker)

    move_between_brokers(old.plan, redis_server.url, new.broker)
    old.b.delay()

    with pytest.raises(CommandError, match="UP-136"):
        move_between_brokers(new, redis_server.url, redis_server.database(6))
    assert move_between_brokers(new, redis_server.url, new.broker).queues == {"celery": 1}


@pytest.mark.usefixtures("running_workers")
def test_live_broker_is_moved_by_its_successor_and_not_by_a_copy(
    deploy, redis_server, postgres_url, tmp_path
):
    old = deploy(state=postgres_url)
    record_stores(old.plan)
    old.b.delay()
    copy = Plan(folder=shutil.copytree(old.plan.folder, tmp_path / "copy"), broker=redis_server.database(6))
    record_stores(copy)
    successor = Plan(folder=tmp_path, broker=redis_server.database(5), state=postgres_url)
    record_stores(successor)

    with pytest.raises(CommandError, match="UP-136"):
        move_between_brokers(copy, redis_server.url, copy.broker)
    assert move_between_brokers(successor, redis_server.url, successor.broker).queues == {"celery": 1}


def test_renamed_host_is_no_change_of_state(deploy, redis_server, postgres_url, caplog):
    renamed = postgres_url.replace("127.0.0.1", "localhost")
    assert renamed != postgres_url
    for url in (postgres_url, renamed):
        record_stores(deploy(state=url, coordination=redis_server.url).plan)
    assert "has changed" not in caplog.text
