"""The copies of running tasks on each coordination store."""

import time
from contextlib import closing
from datetime import timedelta

import pytest

from celeriac.coordination import open_coordination
from celeriac.coordination.starts import Start
from support.waiting import eventually

FIRST = Start("message", "worker:1", "a" * 16, False, b"\0copy")
REDELIVERY = Start("message", "worker:2", "b" * 16, True, b"again")


@pytest.fixture
def coordination(tmp_path, coordination_url):
    with closing(open_coordination(coordination_url, tmp_path)) as store:
        yield store


@pytest.fixture
def starts(coordination):
    return coordination.starts(f"shop-{time.time_ns()}/")


def test_copy_is_kept_until_its_task_ends(starts):
    assert (starts.state(FIRST.key), starts.holders()) == (None, set())
    assert starts.add(FIRST)
    assert (starts.state(FIRST.key), starts.held_by(FIRST.holder)) == ("running", [FIRST])
    starts.end(FIRST.key)
    assert (starts.state(FIRST.key), starts.holders(), starts.held_by(FIRST.holder)) == ("ended", set(), [])


@pytest.mark.parametrize(("earlier", "later"), [(FIRST, REDELIVERY), (REDELIVERY, FIRST)])
def test_only_one_delivery_of_a_message_starts(starts, earlier, later):
    assert starts.add(earlier)
    assert starts.add(earlier)
    assert not starts.add(later)
    starts.end(earlier.key)
    assert not starts.add(later)


def test_message_that_was_sent_again_starts_again(starts):
    assert starts.add(FIRST)
    assert starts.add(FIRST._replace(run="c" * 16, holder="worker:3"))
    assert starts.holders() == {"worker:3"}


def test_late_discard_spares_a_newer_start(starts):
    starts.add(FIRST)
    starts.discard(FIRST.key, FIRST.run)
    assert starts.add(REDELIVERY)
    starts.discard(FIRST.key, FIRST.run)
    assert starts.held_by(REDELIVERY.holder) == [REDELIVERY]


def test_one_process_takes_a_start_over(starts):
    starts.add(FIRST)
    assert starts.take_over(FIRST, "worker:10")
    assert not starts.take_over(FIRST, "worker:11")
    assert starts.held_by(FIRST.holder) == []
    assert starts.held_by("worker:10") == [FIRST._replace(holder="worker:10")]


def test_plans_and_holders_are_kept_apart(coordination, starts):
    for number in (1, 10, 2):
        for key in "ab":
            starts.add(FIRST._replace(key=f"{key}{number}", holder=f"worker:{number}"))
    assert starts.holders() == {"worker:1", "worker:10", "worker:2"}
    assert {start.key for start in starts.held_by("worker:1")} == {"a1", "b1"}
    assert coordination.starts("other/").holders() == set()


def test_end_is_forgotten(starts, monkeypatch):
    monkeypatch.setattr(f"{type(starts).__module__}.ENDED_KEPT", timedelta(milliseconds=1))
    starts.add(FIRST)
    starts.end(FIRST.key)
    eventually(lambda: starts.state(FIRST.key) is None)
    assert not starts.delete_expired()
    assert starts.add(REDELIVERY)
