"""The psycopg connections of the PostgreSQL broker and result backend."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Generator
from typing import Any

import psycopg
from psycopg import generators
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus, Format
from psycopg.pq.abc import PGresult

from celeriac.plan.postgres import PostgresUrl
from celeriac.polling import wait_until_readable
from celeriac.stores.forks import delay_forks
from celeriac.stores.postgres import create_schema

#: libpq parameters that the URL can override. Keepalives reveal a dead listening connection.
_DEFAULTS = {"application_name": "celeriac", "keepalives_idle": 30, "keepalives_interval": 5}
#: The server commits a fetch only after it has sent the batch. It must not wait long for a client that has vanished.
_SESSION_SETTINGS = (
    "SET tcp_user_timeout = '30s'; SET lock_timeout = '5s';"
    " SET default_transaction_isolation = 'read committed'"
)
#: This queries the catalog, because `to_regclass` can cache a negative answer.
_TABLE_EXISTS = """
SELECT FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
WHERE c.relname = %s AND coalesce(n.nspname = %s, pg_table_is_visible(c.oid))
"""
_CREATION_TIMEOUT_S = 10.0


class AutocommitConnection(psycopg.Connection[Any]):
    """An autocommit connection with a client-side timeout, which also covers a frozen or unreachable server.

    Attributes:
        timeout_s: How long to wait for a reply. The connection then closes and raises `OperationalError`.
        is_pooled: Whether a pooler is in between, so that LISTEN and prepared statements may not work.
        needs_begin: Whether each statement must ask for READ COMMITTED, which is not the server's default.
    """

    timeout_s = 10.0
    is_pooled = needs_begin = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._statement_names: dict[str, bytes] = {}

    def fetch_value(self, statement: str, *values: str | bytes) -> bytes:
        """Run and commit a frequent statement with the parameters $1, $2 and so on. Return its only value as text.

        This prepares the statement and calls libpq directly, which needs a fraction of a cursor's CPU time.
        """
        if not self.needs_begin:
            return self._fetch_value(statement, values)
        with self.transaction():
            return self._fetch_value(statement, values)

    def _fetch_value(self, statement: str, values: tuple[str | bytes, ...]) -> bytes:
        formats = [Format.TEXT if isinstance(value, str) else Format.BINARY for value in values]
        encoded = [value.encode() if isinstance(value, str) else value for value in values]
        if self.is_pooled:
            self.pgconn.send_query_params(statement.encode(), encoded, param_formats=formats)
        else:
            name = self._statement_names.get(statement) or self._prepare_statement(statement)
            self.pgconn.send_query_prepared(name, encoded, param_formats=formats)
        return self._wait_for_result().get_value(0, 0) or b""

    def _prepare_statement(self, statement: str) -> bytes:
        name = b"celeriac_%d" % len(self._statement_names)
        self.pgconn.send_prepare(name, statement.encode())
        self._wait_for_result()
        self._statement_names[statement] = name
        return name

    def _wait_for_result(self) -> PGresult:
        results: list[PGresult] = self.wait(generators.execute(self.pgconn))
        # A commit that fails is reported after the statement's own result.
        for result in results:
            if result.status not in (ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK):
                raise error_from_result(result)
        return results[0]

    def notifies(self, *, timeout: float | None = None, **options: Any) -> Generator[psycopg.Notify]:
        if timeout and "eventlet" in sys.modules:
            # psycopg does not yield to eventlet while it waits, so a listener would stop every other green thread.
            wait_until_readable([self.fileno()], timeout)
            timeout = 0
        return super().notifies(timeout=timeout, **options)

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("timeout") is not None:
            # The caller is waiting for notifications and has its own timeout.
            return super().wait(gen, *args, **kwargs)
        try:
            return super().wait(_with_deadline(gen, time.monotonic() + self.timeout_s), *args, **kwargs)
        except _NoAnswerError:
            self.pgconn.finish()
            raise psycopg.OperationalError(f"no answer within {self.timeout_s:.3g} s") from None


def connect(url: PostgresUrl, connect_timeout_s: float, reply_timeout_s: float) -> AutocommitConnection:
    """Open a connection. Raise psycopg's exceptions."""
    arguments: dict[str, Any] = {
        **_DEFAULTS,
        "connect_timeout": math.ceil(connect_timeout_s),
        **url.connect_arguments(),
        "client_encoding": "utf8",
    }
    # Name resolution and TLS setup take process-wide locks, which a fork must not inherit.
    with delay_forks():
        session = AutocommitConnection.connect(**arguments, autocommit=True)
    try:
        session.timeout_s = reply_timeout_s
        probe = "SELECT pg_backend_pid(), current_setting('transaction_isolation')"
        ((pid, isolation),) = session.execute(probe, prepare=False).fetchall()
        # A pooler reports its own id in the protocol's cancellation key.
        session.is_pooled = pid != session.info.backend_pid
        session.needs_begin = session.is_pooled and isolation != "read committed"
        session.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        if session.is_pooled:
            session.prepare_threshold = None
        else:
            session.execute(_SESSION_SETTINGS, prepare=False)
    except BaseException:
        session.close()
        raise
    return session


def read_format_version(session: AutocommitConnection, url: PostgresUrl, format_table: str) -> int | None:
    """Return the version in a store's format table, or None if the store's tables do not exist."""
    if not session.execute(_TABLE_EXISTS, (format_table, url.schema)).fetchall():
        return None
    query = f"SELECT coalesce(max(version), 0) FROM {url.qualified_table_name(format_table)}"  # noqa: S608
    version: int = session.execute(query).fetchall()[0][0]
    return version


def create_tables(
    session: AutocommitConnection, url: PostgresUrl, format_table: str, script: str, lock: int
) -> int:
    """Run the script that creates a store's tables, unless another process was first. Return their version."""
    session.timeout_s = max(session.timeout_s, _CREATION_TIMEOUT_S)
    # The schema has its own lock. Holding both at once could deadlock with a process of an earlier release.
    with session.transaction():
        session.execute("SET LOCAL lock_timeout = '60s'")
        create_schema(session.execute, url.schema)
    with session.transaction():
        session.execute("SET LOCAL lock_timeout = '60s'")
        session.execute(f"SELECT pg_advisory_xact_lock({lock})")
        if read_format_version(session, url, format_table) is None:
            session.execute(script.encode())
        return read_format_version(session, url, format_table) or 0


class _NoAnswerError(Exception):
    pass


def _with_deadline(steps: Generator[Any, Any, Any], deadline: float) -> Generator[Any, Any, Any]:
    """Wrap psycopg's wait generator with a deadline. psycopg resumes it with 0 several times a second while idle."""
    try:
        wanted = next(steps)
        while True:
            ready = yield wanted
            if not ready and time.monotonic() > deadline:
                raise _NoAnswerError
            wanted = steps.send(ready)
    except StopIteration as done:
        return done.value
