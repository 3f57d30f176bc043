"""The maintained counts of dead letters equal a recount, whoever changes the letters."""

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import Engine, select

from applications.console import letter
from celeriac.connections.sql import open_engine
from celeriac.records import DeadLetterStore, LetterFilter
from celeriac.records.letter_totals import has_totals, letter_totals
from celeriac.records.schema import letters


@pytest.fixture
def records(records_url: str) -> Iterator[DeadLetterStore]:
    with closing(DeadLetterStore(records_url)) as store:
        yield store


@pytest.fixture
def engine(records_url: str) -> Iterator[Engine]:
    opened = open_engine(records_url, Path())
    yield opened
    opened.dispose()


def test_totals_follow_every_change_and_leave_with_the_letters(
    records: DeadLetterStore, engine: Engine
) -> None:
    for start in (0, 10):
        records.insert_letters(
            [
                letter(n, queue=f"q{n % 2}", task=f"t{n % 3}" if n % 5 else None)
                for n in range(start, start + 20)
            ]
        )
    records.discard_all(["letter-0001", "letter-0002"])
    records.claim_all(["letter-0003", "letter-0004"], "token", "q0")
    records.mark_all_replayed(["letter-0003"], "token")
    with engine.begin() as connection:
        assert has_totals(connection)
        connection.execute(letters.delete().where(letters.c.id > "letter-0025"))

    # The totals cannot answer a filter by time.
    assert records.grouped_counts(LetterFilter()) == records.grouped_counts(LetterFilter(died_after=0))
    assert records.count_by_queue(LetterFilter(states=("waiting",))) == {"q0": 11, "q1": 11}
    with engine.begin() as connection:
        connection.execute(letters.delete())
        assert connection.execute(select(letter_totals)).all() == []


@pytest.mark.parametrize("records_url", ["postgres"], indirect=True)
def test_writers_of_one_group_do_not_wait_for_each_other(records: DeadLetterStore, engine: Engine) -> None:
    records.insert_letters([letter(n) for n in range(3)])
    with engine.begin() as connection:
        connection.execute(letters.delete().where(letters.c.id == "letter-0000"))
        assert records.discard("letter-0001")
    assert records.count(LetterFilter(states=("waiting",))) == 1


def test_large_fault_has_its_recent_hours(records: DeadLetterStore) -> None:
    now = time.time()
    records.insert_letters([letter(n, died_at=now - (1800 if n % 3 else 9000)) for n in range(600)])
    (fault,), _ = records.failure_groups(("waiting",), steps=4)
    assert (fault.letters, fault.steps) == (600, (0, 200, 0, 400))


def test_bodies_are_searched_across_pages(records: DeadLetterStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("celeriac.records.letters._SEARCHED_AT_ONCE", 3)
    records.insert_letters([letter(n, args=["needle" * (n % 2)], died_at=n // 3) for n in range(20)])
    found = records.find(LetterFilter(mentions="needle"))
    assert [item.id for item in found] == [f"letter-{n:04}" for n in range(19, 0, -2)]


def test_list_omits_only_large_bodies(records: DeadLetterStore) -> None:
    records.insert_letters([letter(0, args=["x" * 100_000]), letter(1)])
    large, small = records.find_for_list(LetterFilter(), 10)
    assert (large.id, large.body) == ("letter-0000", b"")
    assert small == records.get("letter-0001")
