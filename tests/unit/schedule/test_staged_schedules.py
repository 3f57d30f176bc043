"""Changes to stored schedules inside `celeriac.outbox()`, and the other schedule methods of `Operator`."""

import logging
from contextlib import closing
from datetime import UTC, date, datetime, timedelta

import pytest
from sqlalchemy import MetaData, create_engine, text

import celeriac
from applications.inline_shop import Shop
from celeriac import Operator, Schedule
from celeriac.errors import AppError, CoordinationUnavailable, ScheduleError
from celeriac.plan import Outbox as OutboxSettings
from celeriac.plan import Sending
from celeriac.publish.draining import make_stored_message_sender
from celeriac.publish.outbox.relay import OutboxRelay, drain_outbox
from celeriac.publish.outbox.store import Outbox
from celeriac.schedule.changes import ScheduleEditor, apply_staged_change
from support.messages import take_all
from support.waiting import eventually

DAILY, HOURLY = Schedule(task="a", cron="@daily"), Schedule(task="a", every="1h")


@pytest.fixture
def shop(tmp_path):
    url = f"sqlite:///{tmp_path}/site.db"
    shop = Shop(tmp_path, sending=Sending(outbox=OutboxSettings(database=url)))
    shop.engine, shop.operator = create_engine(url), Operator(shop.app)
    celeriac.outbox_table(MetaData()).create(shop.engine)
    shop.operator.set_schedule("old", DAILY)
    with shop.app:
        yield shop
    shop.engine.dispose()


@pytest.fixture
def killed_after_commit(monkeypatch):
    monkeypatch.setattr(OutboxRelay, "wake_when_transaction_ends", lambda *_: None)


def states(shop):
    return {it.name: it.state for it in shop.operator.schedules() if it.source == "stored"}


def change_everything(shop, connection):
    with celeriac.outbox(connection):
        assert shop.operator.set_schedule("new", HOURLY)
        assert not shop.operator.set_schedule("new", HOURLY)
        assert shop.operator.pause_schedule("new")
        assert shop.operator.delete_schedule("old")
        shop.a.delay(1)
    assert states(shop) == {"old": "active"}


def drain(shop):
    with closing(Outbox(shop.plan)) as outbox:
        return drain_outbox(outbox, make_stored_message_sender(shop.app))


def test_changes_take_effect_only_if_the_transaction_commits(shop):
    with shop.engine.connect() as connection:
        change_everything(shop, connection)
        connection.rollback()
        assert drain(shop) == (0, False)
        assert states(shop) == {"old": "active"}

        change_everything(shop, connection)
        connection.commit()
    eventually(lambda: states(shop) == {"new": "paused"})


@pytest.mark.usefixtures("killed_after_commit")
def test_changes_wait_for_their_store_without_delaying_tasks(shop, monkeypatch):
    def fail(*_):
        raise CoordinationUnavailable("COORD-003", "it is down")

    with shop.engine.begin() as connection:
        change_everything(shop, connection)
    with monkeypatch.context() as outage:
        outage.setattr(ScheduleEditor, "apply", fail)
        assert drain(shop) == (1, True)
    assert drain(shop) == (0, False)
    assert states(shop) == {"new": "paused"}


@pytest.mark.usefixtures("killed_after_commit")
def test_late_or_repeated_change_does_not_undo_a_later_one(shop):
    with shop.engine.begin() as connection:
        with celeriac.outbox(connection):
            shop.operator.set_schedule("edited", DAILY)
            shop.operator.set_schedule("edited", HOURLY)
            shop.operator.set_schedule("old", HOURLY)
        payloads = connection.scalars(text("SELECT payload FROM celeriac_outbox ORDER BY id DESC")).all()
    shop.operator.delete_schedule("old")
    for payload in payloads * 2:
        apply_staged_change(shop.app, payload)
    assert [shop.operator.get_schedule(name) for name in ("edited", "old")] == [HOURLY, None]


def test_backfill_sends_each_occurrence_of_a_range_but_not_in_a_transaction(shop):
    days = date(2024, 2, 28), date(2024, 3, 1)
    with shop.engine.begin() as connection, celeriac.outbox(connection):
        with pytest.raises(ScheduleError, match="SCHED-031"):
            shop.operator.backfill_schedule("old", *days)
        assert len(shop.operator.backfill_schedule("old", *days, dry_run=True)) == 3
    assert take_all(shop.app) == []
    sent = shop.operator.backfill_schedule("old", datetime(2024, 2, 28, 1, tzinfo=UTC), days[1])
    assert [it.headers["id"] for it in take_all(shop.app)] == [it.task_id for it in sent] != []


def test_pause_ends_at_a_future_time_or_on_request(shop):
    for until in (datetime(2999, 1, 1), timedelta(0), "tomorrow"):
        with pytest.raises(AppError, match="APP-120"):
            shop.operator.pause_schedule("old", until=until)
    with pytest.raises(ScheduleError, match="SCHED-005"):
        shop.operator.pause_schedule("missing")
    until = datetime.now(UTC) + timedelta(days=3)
    assert [shop.operator.pause_schedule("old", until=until) for _ in range(2)] == [True, False]
    assert shop.operator.schedules(search="old")[0].next_slot > until.timestamp()
    assert [shop.operator.resume_schedule("old") for _ in range(2)] == [True, False]


def test_caller_is_told_that_no_beat_would_send_its_schedule(tmp_path, redis_server, caplog, monkeypatch):
    monkeypatch.setattr("celeriac.events._throttle_state", {})
    redis_server.flush()
    web = Shop(tmp_path, broker=redis_server.url, coordination="sqlite:///own.db")
    with web.app, caplog.at_level(logging.WARNING):
        assert Operator(web.app).set_schedule("early", DAILY)
        assert "other hosts cannot read its stored schedules" in caplog.text

        with web.app.connection_for_read() as worker, worker.Consumer([web.app.amqp.default_queue]):
            with pytest.raises(TimeoutError):
                worker.drain_events(timeout=0.01)
            with pytest.raises(ScheduleError, match="SCHED-030"):
                Operator(web.app).set_schedule("late", DAILY)
        assert Operator(web.app).get_schedule("late") is None
