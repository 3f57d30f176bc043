"""A cancellation inside a transaction takes effect with its commit, and only for earlier calls."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy

import celeriac
from applications.inline_shop import Shop
from celeriac import Operator, Policy
from celeriac.control.cancelling import staged
from celeriac.errors import CoordinationUnavailable
from celeriac.plan import Sending
from celeriac.plan.tables.tasks import Outbox as OutboxSettings
from celeriac.publish.draining import make_stored_message_sender
from celeriac.publish.outbox.relay import OutboxRelay, drain_outbox
from celeriac.publish.outbox.store import Outbox
from faults.failing import failing


class Site(Shop):
    def __init__(self, folder: Path, database: str) -> None:
        super().__init__(folder, Policy(key="key"), sending=Sending(outbox=OutboxSettings(database=database)))
        self.operator = Operator(self.app)
        self.engine = sqlalchemy.create_engine(database, poolclass=sqlalchemy.NullPool)
        tables = sqlalchemy.MetaData()
        celeriac.outbox_table(tables)
        tables.create_all(self.engine)

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        with self.engine.begin() as connection, celeriac.outbox(connection):
            yield connection

    def relay(self) -> bool:
        """Return whether rows remain."""
        with closing(Outbox(self.plan)) as outbox:
            return drain_outbox(outbox, make_stored_message_sender(self.app))[1]


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.full)])
def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(OutboxRelay, "wake", lambda *_, **__: None)
    monkeypatch.setattr(OutboxRelay, "wake_when_transaction_ends", lambda *_: None)
    database = f"sqlite:///{tmp_path}/site.db"
    if request.param == "postgres":
        database = request.getfixturevalue("postgres_url").replace("postgresql:", "postgresql+psycopg:")
    made = Site(tmp_path, database)
    with made.app, closing(made.flow.context):
        yield made


@pytest.mark.parametrize("commits", [True, False])
def test_only_a_commit_cancels(site: Site, commits: bool) -> None:
    by_id = site.a.delay("by id")
    by_key = site.a.delay("by key", "acme")
    with site.transaction() as connection:
        assert site.operator.cancel(by_id.id).staged == (by_id.id,)
        assert site.operator.cancel_matching("a", key="acme").staged == (by_key.id,)
        assert by_id.state == by_key.state == "PENDING"
        if not commits:
            connection.rollback()
    assert not site.relay()
    assert site.work() == ([] if commits else ["by id", "by key"])
    assert by_id.state == by_key.state == ("REVOKED" if commits else "SUCCESS")


def test_calls_of_the_same_transaction_are_cancelled_only_if_they_came_first(site: Site) -> None:
    with site.transaction():
        site.a.delay("before", "acme")
        site.a.delay("other key", "other")
        site.operator.cancel_matching("a", key="acme")
        site.a.delay("after", "acme")
    site.relay()
    assert site.work() == ["other key", "after"]


@pytest.mark.parametrize("is_staged", [True, False])
def test_later_call_with_the_same_id_runs(site: Site, is_staged: bool) -> None:
    site.a.apply_async(["old"], task_id="reminder")
    with site.transaction():
        site.operator.cancel("reminder")
        if is_staged:
            site.a.apply_async(["new"], task_id="reminder")
    if not is_staged:
        site.a.apply_async(["new"], task_id="reminder")
    site.relay()
    assert site.work() == ["new"]
    assert site.app.AsyncResult("reminder").state == "SUCCESS"


def test_cancellation_outlasts_an_outage_without_holding_up_other_calls(site: Site) -> None:
    result = site.a.apply_async(["never"], countdown=3600)
    with site.transaction():
        site.operator.cancel(result.id)
        site.b.delay("other")
    with failing(staged, "cancel", CoordinationUnavailable("COORD-003", "the store is down")):
        assert site.relay()
    assert site.work() == ["other"]
    assert not site.relay()
    assert result.state == "REVOKED"
