"""The application's database: a shared PostgreSQL server or, in development, a SQLite file."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from sqlalchemy import (
    Column,
    Connection,
    Double,
    Engine,
    Integer,
    LargeBinary,
    MetaData,
    Table,
    Text,
    create_engine,
    event,
    text,
)
from sqlalchemy.engine import make_url
from sqlalchemy.pool import NullPool

from app.core.settings import settings

_TABLES = MetaData()
Table(
    "answers",
    _TABLES,
    Column("id", Text, primary_key=True),
    *(Column(name, Text) for name in ("person", "question", "answer")),
    Column("tokens", Integer),
    Column("asked_at", Double),
)
Table(
    "vectors",
    _TABLES,
    Column("document", Text, primary_key=True),
    Column("text", Text),
    Column("vector", LargeBinary),
)
Table(
    "objects",
    _TABLES,
    Column("sha256", Text, primary_key=True),
    Column("name", Text),
    Column("bytes", Integer),
)
Table(
    "promoted",
    _TABLES,
    Column("question", Text, primary_key=True),
    Column("answer", Text),
    Column("times", Integer),
)
Table(
    "leaderboard",
    _TABLES,
    Column("person", Text, primary_key=True),
    Column("place", Integer),
    Column("questions", Integer),
)
# How long a worker waits for SQLite's write lock.
_TIMEOUT_S = 30.0
# An arbitrary advisory lock key that the application uses for nothing else.
_MAKING_TABLES = 7_426_001


@contextmanager
def rows() -> Iterator[Connection]:
    """Open a transaction that commits if the block succeeds.

    Every task writes under its own key, so running it again after a worker crash changes nothing.
    """
    where = settings()
    url = where.database_url or f"sqlite:///{(where.folder('.') / 'assistant.db').absolute()}"
    with _database(url).begin() as connection:
        yield connection


@cache
def _database(url: str) -> Engine:
    """Create an engine and any missing tables.

    Connections are not pooled, because a worker may fork from this process.
    """
    place = make_url(url)
    if place.get_backend_name() == "sqlite":
        engine = create_engine(place, poolclass=NullPool, connect_args={"timeout": _TIMEOUT_S})
        event.listen(engine, "connect", _prepare_file)
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))
    else:
        engine = create_engine(place.set(drivername="postgresql+psycopg"), poolclass=NullPool)
    with engine.begin() as connection:
        if engine.dialect.name == "postgresql":  # other processes may be creating the tables
            connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": _MAKING_TABLES})
        _TABLES.create_all(connection)
    return engine


def _prepare_file(connection: Any, _record: object) -> None:
    connection.isolation_level = None  # the "begin" listener issues BEGIN IMMEDIATE instead
    connection.execute("PRAGMA journal_mode = WAL")
