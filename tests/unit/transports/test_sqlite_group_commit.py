"""Concurrent publishes to the embedded broker share one commit, and each gets its own outcome."""

import sqlite3
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from celeriac.errors import BrokerUnavailable
from celeriac.transports.sending import BlockingQueueFull, OutgoingMessage, queue_full_error
from celeriac.transports.sqlite.group_commit import GroupCommit
from celeriac.transports.sqlite.location import ParsedBrokerUrl
from celeriac.transports.sqlite.store import BrokerFileConnection
from support.waiting import eventually

OTHERS = 8


class Counting(BrokerFileConnection):
    """Counts its transactions; the first waits until `may_go`, and the next fails if `is_away`."""

    commits = 0
    is_away = False

    def __init__(self, location: ParsedBrokerUrl) -> None:
        super().__init__(location)
        self.may_go = threading.Event()

    @contextmanager
    def write_transaction(self, *, synced: bool = False) -> Iterator[sqlite3.Connection]:
        with super().write_transaction(synced=synced) as db:
            yield db
            self.commits += 1
            assert self.may_go.wait(60)
            if self.is_away and self.commits > 1:
                raise BrokerUnavailable("BROKER-003", "the disk is full.")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Counting]:
    store = Counting(ParsedBrokerUrl(tmp_path / "broker.db"))
    yield store
    store.close()


def send(store: Counting, numbers: Sequence[int]) -> list[Future[set[str]]]:
    """Send all while the first is being written; a queue has no room for number 3."""
    gathering = GroupCommit()

    def write_as(number: int) -> set[str]:
        def write(db: sqlite3.Connection, _: Sequence[OutgoingMessage]) -> set[str]:
            db.execute("INSERT INTO meta VALUES (?, 'sent')", (str(number),))
            if number == 3:
                raise BlockingQueueFull(queue_full_error("default", 1, 1))
            return {str(number)}

        return gathering.send(store, (), write)

    with ThreadPoolExecutor(len(numbers)) as threads:
        first = threads.submit(write_as, numbers[0])
        assert eventually(lambda: store.commits == 1, within=30)
        others = [threads.submit(write_as, number) for number in numbers[1:]]
        assert eventually(lambda: len(gathering._waiting) == len(others), within=30)
        store.may_go.set()
    return [first, *others]


def sent(store: BrokerFileConnection) -> set[int]:
    with store.read_connection() as db:
        return {int(key) for (key,) in db.execute("SELECT key FROM meta WHERE value = 'sent'")}


def test_concurrent_publishes_share_one_commit(store: Counting) -> None:
    answers = send(store, range(10, 10 + OTHERS))
    assert [answer.result() for answer in answers] == [{str(number)} for number in range(10, 10 + OTHERS)]
    assert sent(store) == set(range(10, 10 + OTHERS))
    assert store.commits == 2


def test_rejected_publish_does_not_affect_the_others(store: Counting) -> None:
    answers = send(store, range(OTHERS))
    assert isinstance(answers[3].exception(), BlockingQueueFull)
    assert not any(answer.exception() for answer in answers if answer is not answers[3])
    assert sent(store) == set(range(OTHERS)) - {3}


def test_failed_commit_raises_in_every_publisher(store: Counting) -> None:
    store.is_away = True
    first, *others = send(store, range(10, 10 + OTHERS))
    assert first.result() == {"10"}
    assert all(isinstance(answer.exception(), BrokerUnavailable) for answer in others)
    assert sent(store) == {10}
