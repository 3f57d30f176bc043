"""Opening the outbox's database, from a URL or from Django's settings."""

import importlib.util
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from sqlalchemy import Engine, NullPool, create_engine
lazy from django.db import connections

from celeriac.connections.postgres import LIBPQ_DEFAULTS
from celeriac.connections.sql import CONNECT_TIMEOUT_S, ForkSafePool, open_engine, reset_pool_after_fork
from celeriac.connections.sqlite import file_uri
from celeriac.errors import SendingError
from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
from celeriac.plan.brokers import is_postgres_url
from celeriac.plan.postgres import parse_url
from celeriac.system.forks import reset_after_fork

__dir__ = loaded_names(globals())

#: The prefix of a URL that specifies a Django database by its alias.
DJANGO = "django://"
#: How long a statement waits for other writers of the application's SQLite file.
_LOCK_WAIT_S = 10.0


class OutboxDatabase(NamedTuple):
    """An engine, and its file if it is SQLite."""

    engine: Engine
    file: Path | None


def open_outbox_database(plan: Plan, url: str | None) -> OutboxDatabase:
    """Return one of the plan's outbox databases without connecting.

    Raises:
        SendingError: If the plan has no outbox (SEND-010), or the database is not supported (SEND-014).
    """
    if url is None:
        raise outbox_not_configured_error(plan)
    if url.startswith(DJANGO) and schema_of_auto_created_table(url) is None:
        return _open_django_database(url.removeprefix(DJANGO))
    if url.startswith("sqlite"):
        path = (plan.folder / url.partition("://")[2].removeprefix("/")).absolute()
        return _open_sqlite_file(path, lambda: _connect_to_sqlite_file(path))
    return OutboxDatabase(open_engine(url, plan.folder, "application"), None)


def schema_of_auto_created_table(url: str) -> str | None:
    """Return the schema in which Celeriac creates the outbox table, or None if the application's migration does."""
    return parse_url(url).schema if is_postgres_url(url) and "schema=" in url else None


def outbox_not_configured_error(plan: Plan) -> SendingError:
    """Return the error for a plan without `[sending.outbox]`."""
    return SendingError(
        "SEND-010",
        "the plan has no outbox, so no process would publish these tasks.",
        at=str(plan.source) if plan.source else None,
        fix='add [sending.outbox] with database = "postgresql://…", the database of your transactions, or '
        '"django://default"',
    )


def unsupported_database_error(kind: str, at: str) -> SendingError:
    """Return the error for a database other than PostgreSQL and SQLite."""
    return SendingError(
        "SEND-014",
        f"the outbox does not support {kind} databases.",
        at=at,
        known=["postgresql", "sqlite"],
        fix="use one of these databases, or send after the commit, for example with delay_on_commit() in Django",
    )


def _connect_to_sqlite_file(path: Path) -> sqlite3.Connection:
    # The file belongs to the application, so do not create it or change its journal mode.
    return sqlite3.connect(file_uri(path, "rw"), uri=True, timeout=_LOCK_WAIT_S, check_same_thread=False)


def _open_sqlite_file(path: Path, connect: Callable[[], object]) -> OutboxDatabase:
    # Opening the file is cheap, and no pooled connection can be inherited by a fork.
    return OutboxDatabase(create_engine("sqlite+pysqlite://", creator=connect, poolclass=NullPool), path)


def _open_django_database(alias: str) -> OutboxDatabase:
    # Django's own connection objects are bound to their threads.
    wrapper = connections[alias or "default"].copy()

    def connect() -> Any:
        return wrapper.Database.connect(**wrapper.get_connection_params())

    if wrapper.vendor == "sqlite":
        return _open_sqlite_file(Path(wrapper.settings_dict["NAME"]).absolute(), connect)
    if wrapper.vendor != "postgresql":
        raise unsupported_database_error(wrapper.vendor, f'settings.DATABASES["{alias}"]')
    if importlib.util.find_spec("psycopg") is not None:
        return OutboxDatabase(open_engine(DJANGO + alias, Path(), "application"), None)
    engine = create_engine(
        "postgresql+psycopg2://",
        creator=lambda: _connect_with_psycopg2(wrapper),
        poolclass=ForkSafePool,
        pool_pre_ping=True,
        isolation_level="READ COMMITTED",
    )
    reset_after_fork(engine, reset_pool_after_fork)
    return OutboxDatabase(engine, None)


def _connect_with_psycopg2(wrapper: Any) -> Any:
    """Connect as Django does. psycopg2 has no reply timeout, so only the kernel notices a dead connection."""
    parameters = {
        **LIBPQ_DEFAULTS,
        "connect_timeout": int(CONNECT_TIMEOUT_S),
        **wrapper.get_connection_params(),
    }
    connection = wrapper.Database.connect(**parameters)
    if role := wrapper.settings_dict["OPTIONS"].get("assume_role"):
        with connection, connection.cursor() as cursor:
            cursor.execute("SET ROLE %s", [role])
    return connection
