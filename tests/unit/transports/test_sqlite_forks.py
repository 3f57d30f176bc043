"""The broker's file across forks: a pool forks its slots whatever the lease's thread is doing."""

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from celeriac.transports.sqlite.consumers import (
    RunningMessageIdsFile,
    has_consumer_process_exited,
    read_running_message_ids,
)
from celeriac.transports.sqlite.location import ParsedBrokerUrl
from celeriac.transports.sqlite.store import BrokerFileConnection

FORKS = 20


@pytest.mark.full
@pytest.mark.slow
def test_a_child_forked_in_the_middle_of_a_write_can_use_the_file(tmp_path: Path) -> None:
    store = BrokerFileConnection(ParsedBrokerUrl(tmp_path / "broker.db", "relaxed"))
    over = threading.Event()

    def write() -> None:
        while not over.is_set():
            with store.write_transaction() as db:
                db.execute("UPDATE meta SET value = value")

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    try:
        ends = [_fork_and_read(store) for _ in range(FORKS)]
    finally:
        over.set()
        writer.join()
    store.close()
    assert ends == [0] * FORKS


@pytest.mark.slow
def test_inspecting_the_broker_keeps_the_lease_of_the_same_process(tmp_path: Path) -> None:
    page = RunningMessageIdsFile(tmp_path, 7)
    assert _fork_and_ask(lambda: has_consumer_process_exited(tmp_path, 7)) is False
    page.mark_started(3)
    assert read_running_message_ids(tmp_path, 7) == {3}
    assert _fork_and_ask(lambda: has_consumer_process_exited(tmp_path, 7)) is False
    assert _fork_and_ask(lambda: read_running_message_ids(tmp_path, 7) == {3}) is True
    page.close()
    assert read_running_message_ids(tmp_path, 7) == set()


def _fork_and_ask(question: Callable[[], bool]) -> bool:
    child = os.fork()
    if child == 0:
        os._exit(question())
    return bool(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def _fork_and_read(store: BrokerFileConnection) -> int:
    """Read in a child that gives up after a minute; say how it ended."""
    child = os.fork()
    if child == 0:
        signal.alarm(60)
        with store.read_connection() as db:
            db.execute("SELECT count(*) FROM messages").fetchall()
        os._exit(0)
    return os.waitpid(child, 0)[1]
