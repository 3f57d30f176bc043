"""The shared file directory and the database, which is PostgreSQL or, in development, a SQLite file."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from sqlalchemy import Column, Connection, Double, Engine, Integer, MetaData, Table, Text, create_engine, text
from sqlalchemy.engine import make_url
from sqlalchemy.pool import NullPool
from sqlalchemy.schema import CreateTable

_TABLES = MetaData()
prices = Table(
    "prices",
    _TABLES,
    Column("supplier", Text, primary_key=True),
    Column("part", Text, primary_key=True),
    Column("cents", Integer, nullable=False),
)
orders = Table(
    "orders",
    _TABLES,
    Column("id", Text, primary_key=True),
    Column("part", Text, nullable=False),
    Column("cents", Integer, nullable=False),
)
# Permanently failed tasks that need review.
reviews = Table(
    "reviews",
    _TABLES,
    Column("task_id", Text, primary_key=True),
    Column("reason", Text, nullable=False),
    Column("noted_at", Double, nullable=False),
)
# An arbitrary advisory lock key that the application uses for nothing else.
_MAKING_TABLES = 7_426_002


def folder(name: str) -> Path:
    """Return a directory that all workers share, creating it if necessary."""
    found = Path(os.environ.get("CATALOGUE_DATA") or "data") / name
    found.mkdir(parents=True, exist_ok=True)
    return found


@contextmanager
def rows() -> Iterator[Connection]:
    """Open a transaction that commits if the block succeeds.

    Each task writes its rows under their own keys, so running it again changes nothing.
    """
    url = os.environ.get("DATABASE_URL") or f"sqlite:///{(folder('.') / 'catalogue.db').absolute()}"
    with _database(url).begin() as connection:
        yield connection


@cache
def _database(url: str) -> Engine:
    """Create an engine and any missing tables.

    Connections are not pooled, because a worker may fork from this process.
    """
    place = make_url(url)
    if place.get_backend_name() == "sqlite":
        engine = create_engine(place, poolclass=NullPool, connect_args={"timeout": 30})
    else:
        engine = create_engine(place.set(drivername="postgresql+psycopg"), poolclass=NullPool)
    with engine.begin() as connection:
        if engine.dialect.name == "postgresql":  # other processes may be creating the tables
            connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": _MAKING_TABLES})
        for table in _TABLES.sorted_tables:
            connection.execute(CreateTable(table, if_not_exists=True))
    return engine
