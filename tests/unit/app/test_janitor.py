"""The janitor's schedule on a virtual clock, and an app's chores."""

import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest

from celeriac import create_app
from celeriac.app.services.retention import chores_of
from celeriac.coordination import ABSENT
from celeriac.flow import flow_of
from celeriac.plan import Plan
from celeriac.records.run import Description, Run, RunEvent
from celeriac.records.runs import RunStore
from celeriac.system.clock import Clock
from celeriac.system.janitor import Chore, Janitor
from celeriac.system.loops import BackgroundLoop


class Bench:
    def __init__(self):
        self.now = 0.0
        self.runs = []
        self.janitor = Janitor(Clock(wall=lambda: self.now, steady=lambda: self.now))

    def chore(self, name, batches=1):
        def run():
            nonlocal batches
            self.runs.append((name, self.now))
            self.now += 1
            batches -= 1
            return batches > 0

        return Chore(name, run)

    def run_until(self, time):
        while self.now < time:
            delay_s = self.janitor._run_next()
            self.now = min(time, self.now + delay_s)


@pytest.fixture
def bench(monkeypatch):
    monkeypatch.setattr(BackgroundLoop, "start", lambda loop: None)
    return Bench()


def test_chore_with_a_backlog_pauses_and_lets_the_others_run(bench):
    bench.janitor.add(bench.chore("large", batches=3), bench.chore("small"))
    bench.run_until(100)
    assert bench.runs == [
        ("large", 2),
        ("small", 3),
        ("large", 5),
        ("large", 8),
        ("small", 64),
        ("large", 69),
    ]


def test_failing_chore_is_reported_and_does_not_stop_the_others(bench, caplog):
    with bench.janitor.running(Chore("drafts", lambda: 1 / 0), bench.chore("sound")):
        bench.run_until(100)
    bench.run_until(1000)
    assert bench.runs == [("sound", 2), ("sound", 63)]
    assert "expired drafts cannot be deleted, retrying: ZeroDivisionError" in caplog.text


def test_chores_do_not_create_unused_stores(tmp_path):
    with create_app(Plan(folder=tmp_path)) as app:
        assert [chore.run() for chore in chores_of(app)] == [False, False, False]
    assert not list(tmp_path.rglob("*.db"))


@pytest.mark.slow
def test_chores_delete_expired_rows_without_a_further_write(tmp_path, eventually):
    def count(file, table):
        with closing(sqlite3.connect(tmp_path / file)) as db:
            return db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]

    plan = Plan(folder=tmp_path, results="sqlite:///r.db", coordination="sqlite:///c.db")
    with create_app(plan) as app, closing(flow_of(app).context) as context:
        app.conf.result_expires = 0.01
        app.backend.store_result("old", 1, "SUCCESS")
        context.store.compare_and_swap("old", ABSENT, b"", timedelta(milliseconds=1))
        context.store.compare_and_swap("new", ABSENT, b"", timedelta(days=1))
        with Janitor().running(*chores_of(app)):
            eventually(lambda: (count("r.db", "results"), count("c.db", "celeriac_documents")) == (0, 1))


def test_activity_expires_without_a_further_task(tmp_path):
    now = 1_800_000_000.0
    run = Run(task_id="one", description=Description(task="add"), history=(RunEvent(now, "received"),))
    with closing(RunStore("sqlite:///records.db", tmp_path, Clock(wall=lambda: now))) as runs:
        runs.store_runs([run])
        with closing(sqlite3.connect(tmp_path / "records.db")) as db:
            runs.prune_activity()
            assert db.execute("SELECT 1 FROM task_activity").fetchall()
            now += 86_400
            runs.prune_activity()
            assert not db.execute("SELECT 1 FROM task_activity").fetchall()
