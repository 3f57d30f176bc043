"""The SQLite broker and result backend return free space to the disk."""

import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Connection

import celeriac  # noqa: F401 - makes kombu know sqlite://
from celeriac.backends.sqlite import SQLiteBackend

MB = 1 << 20


def _size(path: Path) -> int:
    return sum(each.stat().st_size for each in path.parent.glob(f"{path.name}*") if each.is_file())


@pytest.fixture
def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A queue of the embedded broker that a consumer reads, so that somebody keeps the file."""
    monkeypatch.setattr("celeriac.transports.sqlite.lease._SWEEP_EVERY_S", 0.5)
    with ExitStack() as opened:
        connection = opened.enter_context(Connection(f"sqlite:///{tmp_path}/broker.db"))
        queue = connection.SimpleQueue("jobs")
        opened.callback(queue.close)
        yield queue


def _take(queue: Any, messages: int) -> None:
    for _ in range(messages):
        queue.get(timeout=60).ack()


def _most(waited: list[float]) -> float:
    """What nine of ten writes take at most, in seconds."""
    return sorted(waited)[len(waited) * 9 // 10]


@pytest.mark.slow
def test_broker_file_shrinks_after_a_backlog(
    broker: Any, tmp_path: Path, eventually: Callable[..., Any]
) -> None:
    for _ in range(40):
        broker.put("x" * MB)
    assert _size(tmp_path / "broker.db") > 40 * MB
    _take(broker, 40)
    eventually(lambda: _size(tmp_path / "broker.db") < 12 * MB, within=60)


@pytest.mark.full
@pytest.mark.slow
def test_broker_file_shrinks_while_in_use(
    broker: Any, tmp_path: Path, eventually: Callable[..., Any], time_budget
) -> None:
    for _ in range(8):
        broker.put("x" * MB)
    stays = broker.channel.connection.client.SimpleQueue("stays")
    for _ in range(8):
        stays.put("y" * MB)
    for _ in range(40):
        broker.put("x" * MB)
    waited: list[float] = []
    is_over = threading.Event()

    def write() -> None:
        with Connection(f"sqlite:///{tmp_path}/broker.db") as other:
            queue = other.SimpleQueue("others")
            while not is_over.wait(0.005):
                began = time.monotonic()
                queue.put("z")
                waited.append(time.monotonic() - began)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        eventually(lambda: waited)
        _take(broker, 48)
        eventually(lambda: _size(tmp_path / "broker.db") < 24 * MB, within=100)
        while_giving_back = len(waited)
        eventually(lambda: len(waited) >= while_giving_back + 50)
    finally:
        is_over.set()
        writer.join()
    # 50 ms are promised; a busy machine may hold up any write, also while nothing is given back.
    time_budget(_most(waited[:while_giving_back]), 0.05 + 3 * _most(waited[while_giving_back:]))
    assert stays.qsize() == 8


def test_file_from_an_earlier_release_is_converted_to_auto_vacuum(tmp_path: Path) -> None:
    path = tmp_path / "results.db"
    app = Celery("results", set_as_current=False)
    backend = SQLiteBackend(app, url=f"sqlite:///{path}")
    backend.store_result("kept", "kept", "SUCCESS")
    backend.file.close()
    with sqlite3.connect(path, isolation_level=None) as earlier:
        earlier.execute("PRAGMA auto_vacuum = NONE")
        earlier.execute("VACUUM")
        assert earlier.execute("PRAGMA auto_vacuum").fetchone() == (0,)
    earlier.close()
    for number in range(30):
        backend.store_result(f"t{number}", "x" * MB, "SUCCESS")
    for number in range(30):
        backend.forget(f"t{number}")
    assert _size(path) > 30 * MB
    backend.cleanup()
    backend.store_result("next", 1, "SUCCESS")
    assert _size(path) < 10 * MB
    with backend.file.autocommit_executor() as execute:
        assert execute("PRAGMA auto_vacuum").fetchone() == (2,)
    assert backend.get_result("kept") == "kept"
