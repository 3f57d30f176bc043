"""The digests by which runs and dead letters are found, in both databases."""

import time
from contextlib import closing
from datetime import timedelta

import pytest
from sqlalchemy import select

from applications.console import letter
from celeriac.connections.sql import open_engine
from celeriac.control.history import History
from celeriac.history.conversion import run_from_event
from celeriac.message import wire
from celeriac.plan import Plan
from celeriac.records import DeadLetterStore, LetterFilter, RunFilter, RunStore
from celeriac.records.run_keys import run_keys
from celeriac.records.runs import merge_and_store_runs


def run(task_id, key=None, task="shop.sync", at=None):
    event = {"type": "task-received", "uuid": task_id, "name": task, "timestamp": at or time.time()}
    return run_from_event({**event, "key": key}, "redacted")


@pytest.fixture
def runs(records_url):
    with closing(RunStore(records_url)) as store:
        yield store


@pytest.fixture
def match(records_url):
    with closing(History(Plan(state=records_url))) as history:
        yield history.match_key


def found(runs, key, **more):
    return sorted(each.run.task_id for each in runs.search(RunFilter(key=key, **more)).runs)


def test_runs_are_found_by_their_exact_key(runs, match):
    assert found(runs, match("acme")) == []
    keys = {"a": "acme", "b": "Acme", "c": "acme-2", "d": "", "e": "acme", "f": "a\0\udce4", "g": ["acme"]}
    runs.store_runs(run(name, key) for name, key in keys.items())
    assert found(runs, match("acme")) == found(runs, match("acme"), task="shop.*") == ["a", "e"]
    assert found(runs, match("a\0\udce4")) == ["f"]
    runs.store_runs([run("e", "Acme")])
    assert found(runs, match("Acme")) == ["b", "e"]


def test_key_outlasts_a_merge_that_does_not_know_it_and_is_pruned_with_its_run(
    runs, match, records_url, tmp_path
):
    runs.store_runs([run("old", "acme", at=5.0), run("new", "acme")])
    engine = open_engine(records_url, tmp_path)
    with engine.begin() as connection:
        merge_and_store_runs(connection, [run("new")])
    assert found(runs, match("acme")) == ["new", "old"]
    assert runs.prune(timedelta(days=1)) == 1
    with engine.begin() as connection:
        assert connection.scalars(select(run_keys.c.task_id)).all() == ["new"]
    engine.dispose()


def test_digests_differ_between_installations(runs, tmp_path):
    with closing(RunStore("sqlite:///other.db", tmp_path)) as other:
        for store in (runs, other):
            store.store_runs([run("a", "42")])
        assert runs.key_digests(["a"])["a"] != other.key_digests(["a"])["a"]


@pytest.mark.parametrize("window", [2, 100])
def test_runs_without_a_key_are_reported_at_any_age(runs, monkeypatch, window):
    monkeypatch.setattr("celeriac.records.runs.SEARCHED_MAX", window)
    runs.store_runs([run("a", "acme"), run("b", "zeta"), run("c", ""), run("plain", task="shop.add", at=9.0)])
    assert runs.tasks_recorded_without_key(RunFilter()) == ["shop.add"]
    runs.store_runs([run("old", at=5.0)])
    assert sorted(runs.tasks_recorded_without_key(RunFilter())) == ["shop.add", "shop.sync"]
    assert runs.tasks_recorded_without_key(RunFilter(task_ids=("a",))) == []


def test_dead_letters_are_found_by_their_header_or_their_run(runs, match, records_url):
    keys = ['a"é%', 'A"é%', 'a"é%2', None, None]
    # The id of the second letter was reused for another key.
    runs.store_runs([run("task-0001", keys[0]), run("task-0003", keys[0])])
    with closing(DeadLetterStore(records_url)) as letters:
        letters.insert_letters([letter(n, headers={wire.KEY: key}) for n, key in enumerate(keys)])
        assert sorted(letters.ids(LetterFilter(key=match(keys[0])))) == ["letter-0000", "letter-0003"]
        assert letters.count(LetterFilter(key=match(keys[0]), keyed_tasks=("shop.import_row",))) == 3
