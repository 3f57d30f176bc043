"""Stores report a temporary PostgreSQL refusal as unavailability, and recover when it ends."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest

from celeriac.backends.postgres_database import PostgresDatabase as Results
from celeriac.coordination import Coordination, open_coordination
from celeriac.errors import CeleriacError, CoordinationUnavailable, RecordsUnavailable, ResultsUnavailable
from celeriac.plan import Plan
from celeriac.publish.outbox.store import Outbox
from celeriac.records import DeadLetterStore, Letter, LetterFilter
from servers.postgres_server import PostgresServer
from servers.redis_server import free_port

FIRST = "the first of many"


class Database:
    """A database of the test's own, whose user is no superuser."""

    def __init__(self, server: PostgresServer) -> None:
        self._at = server.new_database()
        self.name = self._at.rpartition("/")[2]
        self.user = f"user_{self.name}"
        self.tell(f"CREATE ROLE {self.user} LOGIN", f"ALTER DATABASE {self.name} OWNER TO {self.user}")
        self.url = self._at.replace("postgres@", f"{self.user}@")

    def tell(self, *statements: str) -> None:
        writing = "-c default_transaction_read_only=off"
        with psycopg.connect(self._at, autocommit=True, options=writing) as connection:
            for each in statements:
                connection.execute(each)

    def hang_up(self) -> None:
        self.tell(
            f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = '{self.user}'"
        )

    @contextmanager
    def reads_only(self) -> Iterator[None]:
        """Refuse writes, like a standby or a demoted primary."""
        self.tell(f"ALTER DATABASE {self.name} SET default_transaction_read_only = on")
        self.hang_up()
        yield
        self.tell(f"ALTER DATABASE {self.name} RESET default_transaction_read_only")

    @contextmanager
    def takes_nobody(self) -> Iterator[None]:
        """Refuse connections, like a server that is full or still starting."""
        self.tell(f"ALTER ROLE {self.user} CONNECTION LIMIT 0")
        self.hang_up()
        yield
        self.tell(f"ALTER ROLE {self.user} CONNECTION LIMIT -1")


@pytest.fixture
def database(postgres_server: PostgresServer) -> Database:
    return Database(postgres_server)


def letter(task: str) -> Letter:
    return Letter(
        id=task[:36], reason="failed", queue="jobs", died_at=time.time(), body=b"", digest="", task=task
    )


def _records(url: str, folder: Path) -> tuple[Any, Callable[[Any, str], object]]:
    return DeadLetterStore(url, folder), lambda records, name: records.insert_letters([letter(name)])


def _coordination(url: str, folder: Path) -> tuple[Any, Callable[[Any, str], object]]:
    def acquire(store: Coordination, name: str) -> bool:
        return bool(store.acquire(name, "me", timedelta(seconds=30)))

    return open_coordination(url, folder), acquire


def _results(url: str, folder: Path) -> tuple[Any, Callable[[Any, str], object]]:
    def write(results: Results, name: str) -> bool:
        with results.transaction() as execute:
            execute("CREATE TABLE IF NOT EXISTS written (name text)", {})
            return bool(execute("INSERT INTO written VALUES (:name)", {"name": name}).rowcount == 1)

    return Results(url), write


@pytest.mark.parametrize("how", ["reads_only", "takes_nobody"])
@pytest.mark.parametrize(
    ("opened", "unavailable"),
    [
        (_records, RecordsUnavailable),
        (_coordination, CoordinationUnavailable),
        (_results, ResultsUnavailable),
    ],
)
def test_write_fails_as_unavailable_and_then_recovers(
    opened: Any, unavailable: type[Exception], how: str, database: Database, tmp_path: Path
) -> None:
    store, write = opened(database.url, tmp_path)
    with closing(store):
        assert write(store, FIRST)
        with getattr(database, how)():
            for _ in range(2):
                with pytest.raises(unavailable):
                    write(store, "during")
        assert write(store, "after")


def test_refused_connection_is_reported_in_one_line(tmp_path: Path) -> None:
    url = f"postgresql://shop@127.0.0.1:{free_port()}/shop"
    with (
        closing(DeadLetterStore(url, tmp_path)) as records,
        closing(open_coordination(url)) as store,
        closing(Outbox(Plan(broker=url, folder=tmp_path))) as outbox,
    ):
        for use in (
            lambda: records.count(LetterFilter()),
            lambda: store.acquire("one", "me", timedelta(seconds=30)),
            outbox.stats,
        ):
            with pytest.raises(CeleriacError, match="unavailable") as raised:
                use()
            assert "\n" not in raised.value.message


def test_stores_reconnect_after_their_sessions_are_terminated(database: Database, tmp_path: Path) -> None:
    with (
        closing(DeadLetterStore(database.url, tmp_path)) as records,
        closing(open_coordination(database.url)) as store,
    ):
        records.insert_letters([letter(FIRST)])
        store.acquire("one", "me", timedelta(seconds=30))
        database.hang_up()
        assert records.count(LetterFilter()) == 1
        for _ in range(2):
            try:
                assert store.acquire("one", "me", timedelta(seconds=30))
                break
            except CoordinationUnavailable:
                continue
