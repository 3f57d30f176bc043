"""The warehouse: tables of totals in SQLite or PostgreSQL. Loading a batch is idempotent."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime
from pathlib import Path

from sqlalchemy import (
    Column,
    Connection,
    Date,
    Float,
    Integer,
    MetaData,
    String,
    Table,
    create_engine,
    delete,
    func,
    insert,
    literal,
    select,
)
from sqlalchemy.engine import make_url
from sqlalchemy.pool import NullPool
from sqlalchemy.schema import CreateTable

from src.config import load_config
from src.tables import Row

_NAME = re.compile(r"[a-z][a-z0-9_]{0,40}")
_NAMED = ("category", "value", "count")


def stage(destination: str, load_id: str, first: int, rows: list[Row]) -> None:
    """Store a chunk of a load, whose first row has the number `first`. Staging a chunk again replaces it.

    Each row must have `category`, `value` and `count`.
    """
    staged = _staging_table(destination)
    values = [
        {"load_id": load_id, "number": number, **{key: row[key] for key in _NAMED}}
        for number, row in enumerate(rows, first)
    ]
    in_chunk = staged.c.number.between(first, first + len(rows) - 1)
    with _connected() as connection:
        connection.execute(CreateTable(staged, if_not_exists=True))
        connection.execute(delete(staged).where(staged.c.load_id == load_id, in_chunk))
        connection.execute(insert(staged), values)


def publish(destination: str, load_id: str, batch: str, count: int) -> None:
    """Replace a batch with the staged rows of a load, in one transaction.

    Raises:
        LookupError: If the load does not have `count` staged rows.
    """
    table, staged = _table(destination), _staging_table(destination)
    of_load = staged.c.load_id == load_id
    rows = select(literal(batch), literal(datetime.now(UTC).date()), *(staged.c[key] for key in _NAMED))
    with _connected() as connection:
        connection.execute(CreateTable(table, if_not_exists=True))
        connection.execute(CreateTable(staged, if_not_exists=True))
        if (found := connection.scalar(select(func.count()).where(of_load))) != count:
            raise LookupError(f"{found} of {count} rows are staged: replay the task with --from-start")
        connection.execute(delete(table).where(table.c.batch == batch))
        connection.execute(insert(table).from_select(("batch", "loaded_on", *_NAMED), rows.where(of_load)))


def unstage(destination: str, load_id: str) -> None:
    """Delete the staged rows of a load that has been published."""
    staged = _staging_table(destination)
    with _connected() as connection:
        connection.execute(delete(staged).where(staged.c.load_id == load_id))


def totals(destination: str, day: date | None = None) -> list[Row]:
    """Return totals by category, highest value first, for the rows loaded on `day` (UTC) or for all rows."""
    table = _table(destination)
    value = func.sum(table.c.value).label("value")
    query = select(table.c.category, value, func.sum(table.c.count).label("count")).group_by(table.c.category)
    if day is not None:
        query = query.where(table.c.loaded_on == day)
    with _connected() as connection:
        connection.execute(CreateTable(table, if_not_exists=True))
        found = connection.execute(query.order_by(value.desc())).mappings()
        return [{**row, "value": round(row["value"], 2)} for row in found]


def _table(name: str) -> Table:
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} is not a valid table name")
    return Table(
        name,
        MetaData(),
        Column("batch", String(64), primary_key=True),
        Column("category", String(200), primary_key=True),
        Column("value", Float, nullable=False),
        Column("count", Integer, nullable=False),
        Column("loaded_on", Date, nullable=False),
    )


def _staging_table(name: str) -> Table:
    return Table(
        f"_staged_{_table(name).name}",
        MetaData(),
        Column("load_id", String(32), primary_key=True),
        Column("number", Integer, primary_key=True),
        Column("category", String(200), nullable=False),
        Column("value", Float, nullable=False),
        Column("count", Integer, nullable=False),
    )


@contextmanager
def _connected() -> Iterator[Connection]:
    url = make_url(load_config().database_url)
    if url.drivername in ("postgres", "postgresql"):
        url = url.set(drivername="postgresql+psycopg")
    if url.drivername == "sqlite" and url.database:
        Path(url.database).parent.mkdir(parents=True, exist_ok=True)
    # Open a new connection each time, so that forked worker processes never inherit one.
    engine = create_engine(url, poolclass=NullPool)
    with engine.begin() as connection:
        yield connection
