"""Fixtures that run each contract test on every records database and coordination store."""

from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
from redis import Redis
from sqlalchemy import text

from celeriac.connections.sql import open_engine
from celeriac.coordination import Coordination, open_coordination
from celeriac.coordination.sql import tables
from celeriac.records.database import upgrade_schema
from support.loops import stopping_endless_loops


@pytest.fixture(autouse=True)
def stop_endless_loops() -> Iterator[None]:
    with stopping_endless_loops():
        yield


@pytest.fixture
def keep_fetched_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a stall from looking like a slow task, which would requeue the fetched messages and reorder them."""
    monkeypatch.setattr("celeriac.transports.delivery._STALLED_BATCH_S", 3600.0)


@pytest.fixture(scope="session")
def postgres_broker_database(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue("postgres_server").new_database())


@pytest.fixture
def postgres_broker_url(postgres_broker_database: str) -> str:
    """The URL of an empty broker. A new schema is created faster than a new database."""
    return f"{postgres_broker_database}?schema=broker_{uuid4().hex}"


@pytest.fixture(scope="session")
def postgres_records_url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue("postgres_server").new_database())


@pytest.fixture(params=["sqlite", "postgres"])
def records_url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The URL of an empty records database."""
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path}/records.db"
        return
    # Share one database, because creating one takes longer than most tests.
    url = request.getfixturevalue("postgres_records_url")
    engine = open_engine(url, tmp_path)
    upgrade_schema(engine)
    with engine.begin() as connection:
        connection.execute(text("TRUNCATE letters, runs CASCADE"))
    engine.dispose()
    yield url


@pytest.fixture(scope="session")
def postgres_coordination_url(request: pytest.FixtureRequest) -> str:
    """One database for all tests, because creating one takes longer than most of them."""
    url = str(request.getfixturevalue("postgres_server").new_database())
    with closing(open_coordination(url)) as store:
        store.acquire("creates the tables", "fixture", timedelta(seconds=1))
    return url


@pytest.fixture(params=["sqlite", "redis", "cluster", "postgres"])
def coordination_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of an empty coordination store."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'deep' / 'state.db'}"
    if request.param == "redis":
        url = str(request.getfixturevalue("redis_server").database(7))
        with Redis.from_url(url) as client:
            client.flushdb()
        return url
    if request.param == "cluster":
        return str(request.getfixturevalue("redis_cluster").space())
    url = request.getfixturevalue("postgres_coordination_url")
    with psycopg.connect(url, autocommit=True) as connection:
        for table in tables.metadata.sorted_tables:
            if table is not tables.layout:
                connection.execute(f"DELETE FROM celeriac.{table.name}")
    return url


@pytest.fixture
def coordination(coordination_url: str) -> Iterator[Coordination]:
    opened = open_coordination(coordination_url)
    yield opened
    opened.close()
