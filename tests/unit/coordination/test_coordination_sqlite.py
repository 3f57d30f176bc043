"""Clocks, schema versions and pruning in the SQLite coordination store."""

import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest

from celeriac.connections import sqlite
from celeriac.coordination import ABSENT, RateSpec, open_coordination
from celeriac.coordination.sql.store import SqlCoordination
from celeriac.errors import CoordinationError, CoordinationUnavailable, RecordsError
from celeriac.system.clock import Clock

MINUTE = timedelta(seconds=60)


class Machine:
    """A machine whose clocks the test sets."""

    def __init__(self) -> None:
        self.wall, self.steady = 1_800_000_000.0, 500.0
        self.clock = Clock(wall=lambda: self.wall, steady=lambda: self.steady)

    def wait(self, seconds: float) -> None:
        self.wall += seconds
        self.steady += seconds


@pytest.fixture
def machine() -> Machine:
    return Machine()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "state.db"


@pytest.fixture
def store(file: Path, machine: Machine) -> Iterator[SqlCoordination]:
    made = SqlCoordination(f"sqlite:///{file}", clock=machine.clock)
    yield made
    made.close()


@pytest.mark.parametrize("jump_s", [-86_400, 86_400])
def test_setting_the_clock_of_the_machine_moves_no_lease(
    store: SqlCoordination, machine: Machine, file: Path, jump_s: float
) -> None:
    term = store.acquire("l", "a", MINUTE)
    machine.wall += jump_s
    # Also not for a process that starts after it was set.
    late = SqlCoordination(f"sqlite:///{file}", clock=machine.clock)
    machine.wait(59)
    assert late.acquire("l", "b", MINUTE) is None
    assert late.current_lease("l") == term
    machine.wait(2)
    assert late.acquire("l", "b", MINUTE) is not None
    late.close()


def test_leases_expire_by_wall_time_after_a_reboot(
    store: SqlCoordination, machine: Machine, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = store.acquire("l", "a", MINUTE)
    store.acquire("k", "a", MINUTE * 10)
    machine.steady, machine.wall = 3.0, machine.wall + 90
    monkeypatch.setattr("celeriac.coordination.sql.store.boot_id", lambda: "another boot")
    rebooted = SqlCoordination(f"sqlite:///{file}", clock=machine.clock)
    new = rebooted.acquire("l", "b", MINUTE)
    assert old is not None
    assert new is not None
    assert new.number > old.number
    assert not rebooted.acquire("k", "b", MINUTE)
    machine.wait(600)
    assert rebooted.acquire("k", "b", MINUTE)
    rebooted.close()


def test_numbers_grow_on_when_the_file_is_lost(machine: Machine, tmp_path: Path) -> None:
    numbers = []
    for name in ("one.db", "two.db"):
        lost = SqlCoordination(f"sqlite:///{tmp_path / name}", clock=machine.clock)
        for holder in "abc":
            term = lost.acquire("l", holder, MINUTE)
            assert term is not None
            numbers.append(term.number)
            lost.release(term)
            machine.wait(30)
        lost.close()
    assert numbers == sorted(set(numbers))


def test_pruning_deletes_expired_rows_but_keeps_term_numbers(
    store: SqlCoordination, machine: Machine, file: Path
) -> None:
    store.acquire("l", "a", MINUTE)
    store.compare_and_swap("d", ABSENT, b"x", MINUTE)
    store.compare_and_swap("kept", ABSENT, b"x")
    store.add_to_counter("c", MINUTE)
    machine.wait(120)
    store.delete_expired()
    with sqlite3.connect(file) as database:
        rows = {
            table: database.execute(f"SELECT count(*) FROM celeriac_{table}").fetchone()[0]
            for table in ("leases", "documents", "counts")
        }
    assert rows == {"leases": 1, "documents": 1, "counts": 0}


def test_a_store_of_a_newer_celeriac_is_refused_and_left_alone(store: SqlCoordination, file: Path) -> None:
    store.acquire("k", "a", MINUTE)
    with sqlite3.connect(file) as database:
        database.execute("UPDATE celeriac_coordination SET version = 99")
    with pytest.raises(CoordinationError, match="COORD-005"):
        SqlCoordination(f"sqlite:///{file}").current_lease("l")


def test_file_that_is_not_a_database_is_rejected(file: Path) -> None:
    file.write_text("no database at all, but long enough to have a header of one\n" * 20)
    with pytest.raises(CoordinationError) as raised:
        SqlCoordination(f"sqlite:///{file}").current_lease("l")
    assert not isinstance(raised.value, CoordinationUnavailable)
    assert file.read_text().startswith("no database")


@pytest.mark.parametrize(
    ("url", "code"),
    [
        ("mysql://localhost/x", "COORD-008"),
        ("nothing", "COORD-008"),
        ("redis://localhost:notaport/0", "COORD-002"),
    ],
)
def test_a_url_that_names_no_store_is_refused(url: str, code: str) -> None:
    with pytest.raises(CoordinationError) as raised:
        open_coordination(url)
    assert raised.value.code == code


def test_unreachable_server_is_unavailable_and_its_password_is_hidden() -> None:
    for url in ("redis://:geheim@127.0.0.1:1/0", "postgresql://shop:geheim@127.0.0.1:1/shop"):
        store = open_coordination(url)
        with pytest.raises(CoordinationUnavailable) as raised:
            store.current_lease("l")
        assert "geheim" not in str(raised.value)
        assert "geheim" not in store.redacted_url
        store.close()


def test_missing_driver_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    from celeriac.connections import redis as redis_store
    from celeriac.connections import sql as sql_store

    monkeypatch.setattr(redis_store.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(CoordinationError, match=r"pip install .*\[redis\]"):
        open_coordination("redis://localhost/0")
    monkeypatch.setattr(sql_store.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(RecordsError, match=r"pip install .*\[postgres\]"):
        open_coordination("postgresql://localhost/x")


def test_older_schema_is_upgraded_without_losing_data(store: SqlCoordination, file: Path) -> None:
    term = store.acquire("l", "a", MINUTE)
    with sqlite3.connect(file) as database:
        database.execute("DROP TABLE celeriac_lines")
        database.execute("DROP TABLE celeriac_places")
        database.execute("UPDATE celeriac_coordination SET version = 1")
    again = SqlCoordination(f"sqlite:///{file}", clock=store._clock)
    assert again.current_lease("l") == term
    assert again.request_rate_slot("r", "a", RateSpec(MINUTE, MINUTE)) == timedelta()
    with sqlite3.connect(file) as database:
        assert database.execute("SELECT version FROM celeriac_coordination").fetchone() == (2,)
    again.close()


def test_unused_reservations_and_rate_states_are_deleted(
    store: SqlCoordination, machine: Machine, file: Path
) -> None:
    for who in "abc":
        store.request_rate_slot("r", who, RateSpec(MINUTE, timedelta()))
    machine.wait(59 * 60)
    store.delete_expired()
    counted = "SELECT (SELECT count(*) FROM celeriac_lines), (SELECT count(*) FROM celeriac_places)"
    with sqlite3.connect(file) as database:
        assert database.execute(counted).fetchone() == (1, 2)
    machine.wait(2 * 3600)
    store.delete_expired()
    with sqlite3.connect(file) as database:
        assert database.execute(counted).fetchone() == (0, 0)


def test_waiting_in_vain_for_a_connection_is_an_outage(store: SqlCoordination) -> None:
    store._engine.pool._timeout = 0.01
    with ExitStack() as other_threads:
        for _ in range(15):
            other_threads.enter_context(store._engine.connect())
        with pytest.raises(CoordinationUnavailable, match="all connections of this process are busy"):
            store.acquire("leader", "one", MINUTE)
    assert store.acquire("leader", "one", MINUTE) is not None


def test_threads_do_not_poll_for_a_lock_that_their_own_process_holds(
    store: SqlCoordination, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.acquire("first", "one", MINUTE)
    refusals = []
    monkeypatch.setattr(sqlite, "LOCK_WAIT_S", 3600.0)
    monkeypatch.setattr(sqlite, "is_database_locked_error", lambda error: not refusals.append(error))
    with ThreadPoolExecutor(20) as threads:
        terms = list(threads.map(lambda number: store.acquire(str(number), "one", MINUTE), range(100)))
    assert all(terms)
    assert refusals == []


def test_a_thread_does_not_wait_forever_behind_one_that_is_stuck(
    store: SqlCoordination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite, "LOCK_WAIT_S", 0.05)
    with ThreadPoolExecutor(1) as other, store._write_transaction(), pytest.raises(CoordinationUnavailable):
        other.submit(store.acquire, "leader", "one", MINUTE).result()
