"""After its commit, a call equals a direct send at that moment, and its row only insures it."""

import time
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

import pytest
from kombu.exceptions import OperationalError
from msgspec.structs import replace
from sqlalchemy import MetaData, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

import celeriac
from celeriac.control.storage.outbox import flush_outbox
from celeriac.errors import QueueFull, SendingError
from celeriac.message import TaskMessage
from celeriac.plan import Security
from celeriac.plan.reading import plan_from_mapping
from celeriac.publish.draining import make_stored_message_sender
from celeriac.publish.joining import defer_until_commit
from celeriac.publish.outbox import leases
from celeriac.publish.outbox.keeper import get_keeper
from celeriac.publish.outbox.relay import OutboxRelay, drain_outbox
from celeriac.publish.outbox.store import Outbox, OutboxLocked
from celeriac.publish.publisher import Publisher
from celeriac.security import message_guard_of
from celeriac.security.encryption import new_key
from support.messages import take_all
from support.waiting import eventually

on_postgres = pytest.mark.parametrize("url", ["postgresql"], indirect=True)
on_both = pytest.mark.parametrize("url", ["postgresql", "sqlite"], indirect=True)


@pytest.fixture
def url(request, tmp_path):
    if getattr(request, "param", "sqlite") == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    return request.getfixturevalue("postgres_server").new_database()


@pytest.fixture
def engine(url, monkeypatch):
    monkeypatch.setattr(OutboxRelay, "wake", lambda *_, **__: None)
    monkeypatch.setattr(leases, "LEASE_S", 600.0)
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    celeriac.outbox_table(MetaData()).create(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def make_app(url, tmp_path):
    def make(name="shop", broker="broker.db", security=None, **tables):
        sending = {"deadline": "60s", "outbox": {"database": url}}
        values = {"name": name, "broker": f"sqlite:///{broker}", "sending": sending, **tables}
        plan = plan_from_mapping(values, folder=tmp_path)
        app = celeriac.create_app(replace(plan, security=security or plan.security))
        app.task(name="post", shared=False)(_post)
        return app

    return make


def _post(account, lines=()): ...


def taken_ids(app):
    return [message.headers["id"] for message in take_all(app)]


def relay(app):
    with closing(Outbox(app.celeriac.plan)) as outbox, suppress(OutboxLocked):
        drain_outbox(outbox, make_stored_message_sender(app))


@on_both
def test_a_relay_does_not_take_a_call_while_an_earlier_hook_is_running(engine, make_app):
    app = make_app()
    seen = []
    with Session(engine) as session, celeriac.outbox(session):
        assert defer_until_commit(app, lambda: (relay(app), seen.append(taken_ids(app))))
        sent = app.tasks["post"].delay("ann")
        session.commit()
    assert (seen, taken_ids(app)) == ([[]], [sent.id])


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_relative_times_count_from_the_commit_and_the_rest_is_that_of_the_call(
    engine, make_app, is_encrypted
):
    app = make_app(security=Security(encrypt=True, keys=new_key()) if is_encrypted else Security())
    lines = ["first"]
    deadline = datetime.now(UTC) + timedelta(hours=1)
    published = []
    with Session(engine) as session, celeriac.outbox(session):
        app.tasks["post"].apply_async(("ann", lines), countdown=60, expires=120)
        app.tasks["post"].apply_async(("ann", lines), eta=deadline, expires=deadline)
        lines.append("later")
        committed_at = time.time()
        with patch.object(Publisher, "send_committed", lambda _, sent, **__: published.extend(sent)):
            session.commit()
    relative, absolute = published
    assert relative.due_at >= committed_at + 60
    assert relative.expires_at >= committed_at + 120
    assert absolute.due_at == absolute.expires_at == deadline.timestamp()
    if is_encrypted:
        relative = message_guard_of(app).verify_and_decrypt(relative)
    assert "first" in str(relative.body)
    assert "later" not in str(relative.body)


def test_a_call_gets_its_place_and_its_claim_at_the_commit(engine, make_app):
    app = make_app(tasks={"post": {"unique": {}}})
    post = app.tasks["post"]
    with Session(engine) as session:
        with celeriac.outbox(session):
            committed = post.delay("ann")
        direct = post.delay("bob")
        session.commit()
    assert post.delay("ann").id == committed.id
    places = {each.headers["id"]: TaskMessage(headers=each.headers).place for each in take_all(app)}
    assert places[direct.id] < places[committed.id]


@on_both
def test_an_ordered_call_waits_for_one_that_could_not_be_published(engine, make_app):
    app = make_app(tasks={"post": {"key": "account", "concurrency": 1, "ordered": True}})

    def commit(account):
        with Session(engine) as session, session.begin(), celeriac.outbox(session):
            return app.tasks["post"].delay(account).id

    with patch.object(Publisher, "send_committed", side_effect=OperationalError("away")):
        first = commit("ann")
    commit("ann")
    other = commit("bob")
    assert taken_ids(app) == [other]
    assert flush_outbox(app.celeriac.plan, app) == 2
    assert taken_ids(app) == [first]


def test_a_committed_call_waits_for_room_in_a_full_queue(engine, make_app):
    app = make_app(queues={"default": {"max_length": 1, "when_full": "reject"}})
    first = app.tasks["post"].delay("ann")
    with Session(engine) as session, session.begin(), celeriac.outbox(session):
        second = app.tasks["post"].delay("bob")
    assert taken_ids(app) == [first.id]
    relay(app)
    assert taken_ids(app) == [second.id]


@on_postgres
def test_a_call_without_a_row_is_repeated_from_memory(engine, make_app, monkeypatch):
    app = make_app()
    monkeypatch.setattr(Outbox, "add", lambda *_: False)
    with Session(engine) as session, celeriac.outbox(session):
        session.execute(text("SET LOCAL ROLE pg_monitor"))
        sent = [app.tasks["post"].delay(account).id for account in ("ann", "bob")]
        with patch.object(Publisher, "send_committed", side_effect=OperationalError("away")):
            session.commit()
    taken = []
    eventually(lambda: taken.extend(taken_ids(app)) or len(taken) == 2)
    assert taken == sent
    assert get_keeper(app).finish()


@on_postgres
def test_a_commit_that_becomes_a_rollback_sends_nothing(engine, make_app):
    app = make_app()
    with Session(engine) as session, celeriac.outbox(session):
        app.tasks["post"].delay("ann")
        with suppress(DBAPIError):
            session.execute(text("SELECT 1 / 0"))
        session.commit()
    relay(app)
    assert taken_ids(app) == []


def test_a_failing_listener_of_the_session_loses_no_call(engine, make_app):
    app = make_app()
    with pytest.raises(ZeroDivisionError), Session(engine) as session, celeriac.outbox(session):
        event.listen(session, "after_commit", lambda _: 1 / 0)
        sent = app.tasks["post"].delay("ann")
        session.commit()
    assert taken_ids(app) == [sent.id]


@pytest.mark.parametrize("begin", [Session, lambda engine: engine.connect()], ids=["session", "connection"])
def test_waiting_before_the_commit_is_refused(engine, make_app, begin):
    app = make_app()
    with begin(engine) as database:
        with celeriac.outbox(database):
            result = app.tasks["post"].delay("ann")
        with pytest.raises(SendingError, match="SEND-942"):
            result.get(timeout=60)
        database.commit()
    app.backend.mark_as_done(result.id, "done")
    assert result.get(timeout=60) == "done"


@on_both
def test_a_row_belongs_to_its_deployment_also_after_a_rename_or_a_move(engine, make_app):
    def commit():
        with engine.begin() as connection, celeriac.outbox(connection):
            return make_app().tasks["post"].delay("ann").id

    for successor in (make_app(name="renamed"), make_app(broker="next.db")):
        sent = commit()
        assert flush_outbox((other := make_app("review", "review.db")).celeriac.plan, other) == 0
        relay(successor)
        assert taken_ids(successor) == [sent]


@pytest.mark.parametrize("way", ["apply_async", "send_task", "send_many"])
def test_a_refused_send_keeps_the_result_of_its_id(make_app, way):
    app = make_app(queues={"default": {"max_length": 1, "when_full": "reject"}})
    post = app.tasks["post"]
    app.backend.mark_as_done("report", "January")
    post.delay("ann")
    sends = {
        "apply_async": lambda: post.apply_async(["bob"], task_id="report"),
        "send_task": lambda: app.send_task("post", ["bob"], task_id="report"),
        "send_many": lambda: celeriac.send_many([post.s("bob").set(task_id="report")]),
    }
    with pytest.raises(QueueFull):
        sends[way]()
    assert app.AsyncResult("report").get(timeout=60) == "January"


def test_a_relay_deletes_the_earlier_result_of_a_reused_id(engine, make_app):
    app = make_app()
    app.backend.mark_as_done("report", "January")
    with engine.begin() as connection, celeriac.outbox(connection):
        app.tasks["post"].apply_async(["ann"], task_id="report")
    relay(app)
    assert app.AsyncResult("report").state == "PENDING"
