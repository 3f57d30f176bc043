"""The one way in which Celeriac connects to PostgreSQL, directly or through a pooler such as PgBouncer."""

import os
import socket
import struct
import time
from collections import defaultdict, deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Self

import psycopg
from psycopg import conninfo, generators, sql
from psycopg.abc import PQGen
from psycopg.adapt import Transformer
from psycopg.errors import error_from_result
from psycopg.pq import ConnStatus, ExecStatus, Format, PGconn, PollingStatus, TransactionStatus
from psycopg.pq.abc import PGconn as AbstractPGconn
from psycopg.pq.abc import PGresult
from psycopg.rows import TupleRow
from psycopg.waiting import Ready

from celeriac.connections.credentials import load_credential_provider
from celeriac.connections.postgres import LIBPQ_DEFAULTS, is_out_of_connections
from celeriac.connections.postgres_schema import create_schema
from celeriac.connections.postgres_text import TextEscaper, escaper_for_encoding
from celeriac.plan.postgres import PostgresUrl
from celeriac.system import silence
from celeriac.system.deadlines import size_allowance_s, time_left_s
from celeriac.system.forks import ProcessLocal, delay_forks
from celeriac.system.polling import wait_until_readable, wait_until_writable

#: The server ends the session of a client that has vanished, which releases its locks.
_SESSION_SETTINGS = {
    "default_transaction_isolation": "read committed",
    "tcp_keepalives_idle": "5",
    "tcp_keepalives_interval": "5",
    "tcp_keepalives_count": "2",
    "tcp_user_timeout": "15s",
}
#: These also apply behind a pooler, to each explicit transaction.
TRANSACTION_SETTINGS = {"lock_timeout": "5s", "idle_in_transaction_session_timeout": "15s"}

_PROBE = """
SELECT pid, extract(epoch FROM backend_start)::text, current_setting('transaction_isolation'), version() ~ 'linux',
    (SELECT count(*) FROM pg_catalog.pg_stat_get_backend_idset()) * 4 > current_setting('max_connections')::int * 3
FROM pg_catalog.pg_stat_get_activity(pg_backend_pid())
"""
#: The start time tells a backend from a later one with the same process id.
_END_BACKENDS = """
SELECT pg_terminate_backend(pid) FROM pg_catalog.pg_stat_get_activity(NULL)
WHERE pid || ' ' || extract(epoch FROM backend_start) = ANY(%s)
"""
#: This queries the catalog, because `to_regclass` can cache a negative answer.
_TABLE_EXISTS = """
SELECT FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
WHERE c.relname = %s AND coalesce(n.nspname = %s, pg_table_is_visible(c.oid))
"""
_CREATION_TIMEOUT_S = 10.0
_POOLER_CANCEL_TIMEOUT_S = 0.25
#: How often a connection attempt checks the caller's deadline.
_CONNECT_POLL_S = 0.1
_PROGRESS_CHECK_S = 0.5
#: A connection plans its statements again after this many uses, but at most this often.
_REPLAN_AFTER_USES, _REPLAN_EVERY_S = 100, 5.0
_WRITABLE = int(Ready.W)
_BINARY_TYPES = (bytes, bytearray, memoryview)
#: How long a stopping process waits for a statement whose timeout is at most the usual one.
_STOPPING_TIMEOUT_S, _USUAL_TIMEOUT_S = 3.0, 10.0

#: A statement with the parameters $1, $2 and so on, and their values.
type BoundStatement = tuple[str, Sequence[object]]


class NoAnswerError(psycopg.OperationalError):
    """The server did not answer in time. The statement may still take effect."""


class _ServerState:
    """What this process knows about its earlier connections to one server.

    Attributes:
        abandoned: The backends that may still be running a statement or holding a lock for this process.
        refused_at: When the server last had no free connection.
        is_pooled: Whether the latest connection passed through a pooler.
    """

    def __init__(self) -> None:
        self.abandoned: deque[str] = deque(maxlen=100)
        self.refused_at = float("-inf")
        self.is_pooled = False


_servers: ProcessLocal[defaultdict[object, _ServerState]] = ProcessLocal(lambda: defaultdict(_ServerState))
#: One instance of each class, so that it can cache its token.
_credential_providers: ProcessLocal[dict[str, Any]] = ProcessLocal(dict)


def _server_state(url: PostgresUrl) -> _ServerState:
    return _servers.get()[url.django_alias, *map(url.options.get, ("service", "host", "port", "user"))]


def seconds_since_refusal(url: PostgresUrl) -> float:
    """Return how long ago the server refused this process because it had no free connection."""
    return time.monotonic() - _server_state(url).refused_at


class PostgresConnection(psycopg.Connection[Any]):
    """A connection that uses READ COMMITTED and UTF-8, whatever the server's defaults, and never waits indefinitely.

    Every wait also ends at the caller's `celeriac.system.deadlines.deadline`. Closing a connection does not stop a
    backend that waits for a standby, or that cannot be reached. The process's next connection therefore terminates the
    backends of those that it gave up. They cannot accumulate, keep locks, or run a request that arrives late.

    Attributes:
        timeout_s: How long to wait for a reply. The connection then closes and raises `NoAnswerError`.
        is_server_crowded: Whether over three quarters of the server's connections were in use when this one opened.
        is_pooled: Whether a pooler is in between, so that LISTEN and prepared statements may not work.
        local_settings: The statements with which a transaction must start. They are empty unless `is_pooled`, where a
            session's settings would leak to other clients.
        local_role: The role among those settings, if there is one.
        needs_begin: Whether even a single statement needs a transaction, for its isolation level or its role.
    """

    timeout_s = _USUAL_TIMEOUT_S
    is_server_crowded = is_pooled = needs_begin = _is_awaiting_notifications = False
    local_settings = ""
    local_role: str | None = None
    _local_statements: tuple[str, ...] = ()
    _escaper: TextEscaper | None = None
    _server: _ServerState
    _backend: str | None = None

    @classmethod
    def open(
        cls,
        url: PostgresUrl,
        connect_timeout_s: float,
        reply_timeout_s: float,
    ) -> Self:
        """Return a new connection in autocommit mode. Raise psycopg's exceptions.

        Args:
            url: The database. Its schema is ignored.
            connect_timeout_s: How long to wait for each host, unless the URL has a `connect_timeout`.
            reply_timeout_s: The initial `timeout_s`.
        """
        server, credentials = _server_state(url), _fetch_credentials(url)
        try:
            # Name resolution and TLS setup take process-wide locks, which a fork must not inherit.
            with delay_forks():
                session = cls(_connect_to_any_host(url, credentials, connect_timeout_s))
        except psycopg.OperationalError as error:
            if is_out_of_connections(error):
                server.refused_at = time.monotonic()
            raise
        session._server, session.timeout_s = server, reply_timeout_s
        try:
            session._configure(dict(TRANSACTION_SETTINGS), url.assumed_role())
        except BaseException as error:
            # A pooler that has no free session accepts the connection, and delays its first statement.
            if server.is_pooled and isinstance(error, NoAnswerError):
                server.refused_at = time.monotonic()
            session.close()
            raise
        return session

    def _configure(self, settings: dict[str, str], role: str | None) -> None:
        self.autocommit = True
        self.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        self._escaper = escaper_for_encoding(self.info.parameter_status("server_encoding") or "UTF8")
        if self._escaper is not None:
            self._escaper.register(self.adapters)
        ((pid, started_at, isolation, is_linux, self.is_server_crowded),) = self.execute(
            _PROBE, prepare=False
        ).fetchall()
        if role:
            settings["role"] = role
        # A pooler reports its own id in the protocol's cancellation key.
        self.is_pooled = self._server.is_pooled = pid != self.info.backend_pid
        if self.is_pooled:
            self.prepare_threshold = None
            self._local_statements = tuple(
                f"SET LOCAL {name} = {self._quote(value)}" for name, value in settings.items()
            )
            self.local_settings = "; ".join(self._local_statements)
            self.local_role = role
            self.needs_begin = bool(role) or isolation != "read committed"
            return
        self._backend = f"{pid} {started_at}"
        self._end_abandoned_backends()
        if is_linux and self.info.server_version >= 140000:
            # A long statement then ends when its client disconnects. Not all platforms support this.
            settings["client_connection_check_interval"] = "2s"
        calls = (
            f"set_config('{name}', {self._quote(value)}, false)"
            for name, value in (_SESSION_SETTINGS | settings).items()
        )
        self.execute(f"SELECT {', '.join(calls)}".encode(), prepare=False)

    def list_local_settings(self, schema: str | None) -> list[str]:
        """Return the statements of `local_settings`, and the one that selects a schema behind a pooler."""
        statements = list(self._local_statements)
        if self.is_pooled and schema:
            statements.append(f'SET LOCAL search_path = "{schema}"')
        return statements

    def _quote(self, value: str) -> str:
        return sql.Literal(value).as_string(self)

    def _end_abandoned_backends(self) -> None:
        backends = list(self._server.abandoned.copy())
        if not backends:
            return
        # Some hosted servers do not allow this. Their own timeouts then end the backends.
        with suppress(psycopg.errors.InsufficientPrivilege):
            self.execute(_END_BACKENDS, (backends,), prepare=False)
        for backend in backends:
            with suppress(ValueError):
                self._server.abandoned.remove(backend)

    def close(self) -> None:
        if not self.closed and self.pgconn.transaction_status != TransactionStatus.IDLE:
            self._abandon()
        super().close()

    def _abandon(self) -> None:
        """Close a connection whose backend may still be working."""
        if self._backend is not None:
            self._server.abandoned.append(self._backend)
            self._backend = None
        if self.closed:
            return
        is_running = self.pgconn.transaction_status == TransactionStatus.ACTIVE
        if self.is_pooled and is_running and psycopg.capabilities.has_cancel_safe():
            # Only the pooler knows the backend, and only while this client is connected.
            with suppress(psycopg.Error):
                self.cancel_safe(timeout=_POOLER_CANCEL_TIMEOUT_S)
        # Reset the connection. After a normal close, the kernel would keep retransmitting the request.
        with suppress(OSError), socket.socket(fileno=os.dup(self.pgconn.socket)) as duplicate:
            duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.pgconn.finish()

    def unescape(self, text: str) -> str:
        """Return the original of text that the server has returned other than as a text column."""
        return text if self._escaper is None else self._escaper.unescape(text)

    def notifies(self, *, timeout: float | None = None, **options: Any) -> Generator[psycopg.Notify]:
        self._is_awaiting_notifications = True
        try:
            yield from super().notifies(timeout=timeout, **options)
        finally:
            self._is_awaiting_notifications = False

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        if self._is_awaiting_notifications:
            # The caller has its own timeout.
            return super().wait(gen, *args, **kwargs)
        try:
            return super().wait(self._with_timeout(gen), *args, **kwargs)
        except psycopg.OperationalError as error:
            if self.closed or isinstance(error, NoAnswerError):
                self._abandon()
            raise

    def _with_timeout(self, steps: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        """Give psycopg's wait generator a timeout. psycopg resumes it several times a second while idle."""
        started_at, has_waited = time.monotonic(), False
        timeout_s = self.timeout_s + size_allowance_s()
        try:
            wanted = next(steps)
            while True:
                ready = yield wanted
                waited_s, has_waited = time.monotonic() - started_at, True
                has_timed_out = _has_timed_out(self._server, waited_s, timeout_s)
                if has_timed_out or (ready and waited_s > _PROGRESS_CHECK_S):
                    # Early versions of psycopg 3.2 report an idle socket as readable.
                    if ready & _WRITABLE or wait_until_readable([self.pgconn.socket], 0):
                        # A large request or reply is still flowing. Only silence counts towards the timeout.
                        started_at += waited_s
                    elif has_timed_out:
                        silence.record_timeout(self._server)
                        raise NoAnswerError(f"no answer within {min(waited_s, timeout_s):.3g} s")
                wanted = steps.send(ready)
        except StopIteration as done:
            if has_waited:
                silence.record_reply(self._server)
            return done.value


class AutocommitConnection(PostgresConnection):
    """A connection on which each statement commits, unless it is inside `begin`.

    Attributes:
        borrower: The store that has borrowed it from the pool.
    """

    borrower = ""
    _schema: str | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._statement_names: dict[str, bytes] = {}
        self._uses, self._planned_at = 0, time.monotonic()

    def discard_old_plans(self) -> None:
        """Count one use, and occasionally make the server plan the prepared statements again.

        The plan for a tiny table reads all of it. The server would keep that plan until the next ANALYZE, even if a
        backlog has filled the table in the meantime.
        """
        self._uses += 1
        if self._uses >= _REPLAN_AFTER_USES and time.monotonic() - self._planned_at >= _REPLAN_EVERY_S:
            self._uses, self._planned_at = 0, time.monotonic()
            if not self.is_pooled:
                self.pgconn.send_query(b"DISCARD PLANS")
                self._wait_for_result()

    @contextmanager
    def begin(self) -> Iterator[None]:
        """Run the block in a transaction. After an exception, the caller must close the connection."""
        super().execute(
            f"BEGIN ISOLATION LEVEL READ COMMITTED; {self.local_settings}".encode(), prepare=False
        )
        try:
            yield
        except psycopg.Error:
            # A pooler would discard a server connection that is left in a transaction.
            with suppress(psycopg.Error):
                self.rollback()
            raise
        self.commit()

    def rollback(self) -> None:
        # psycopg's method would also deallocate every statement, and each would have to be prepared again.
        if self.pgconn.transaction_status != TransactionStatus.IDLE:
            self.pgconn.send_query(b"ROLLBACK")
            self._wait_for_result()

    def _deallocate(self, name: bytes | None) -> PQGen[None]:
        # psycopg deallocates every statement after a DROP, an ALTER or a rollback to a savepoint, including ours.
        yield from super()._deallocate(name)
        if name is None:
            self._statement_names.clear()

    def use_schema(self, schema: str | None) -> None:
        """Make unqualified names refer to a schema, or to the default one. Behind a pooler, this does nothing."""
        if schema != self._schema and not self.is_pooled:
            path = "DEFAULT" if schema is None else f'"{schema}"'
            self.execute(f"SET search_path = {path}".encode(), prepare=False)
            self._schema = schema

    def ping(self) -> None:
        """Wait for the server's reply to an empty statement."""
        self.pgconn.send_query(b";")
        self.wait(generators.execute(self.pgconn))

    def _must_begin(self) -> bool:
        return (
            self.needs_begin and self.autocommit and self.pgconn.transaction_status == TransactionStatus.IDLE
        )

    def execute(self, *args: Any, **kwargs: Any) -> psycopg.Cursor[TupleRow]:
        if not self._must_begin():
            return super().execute(*args, **kwargs)
        with self.begin():
            return super().execute(*args, **kwargs)

    def fetch_value(self, statement: str, *values: str | bytes) -> bytes:
        """Run and commit a frequent statement with the parameters $1, $2 and so on. Return its only value as text.

        This prepares the statement and calls libpq directly, which needs a fraction of a cursor's CPU time.
        """
        if not self._must_begin():
            return self._fetch_value(statement, values)
        with self.begin():
            return self._fetch_value(statement, values)

    def _fetch_value(self, statement: str, values: tuple[str | bytes, ...]) -> bytes:
        if self._needs_preparing(statement):
            name = self._send_prepare(statement)
            self._wait_for_result()
            self._statement_names[statement] = name
        self._send_statement(statement, values)
        return self.load_value(self._wait_for_result())

    def run_pipeline(self, statements: Sequence[BoundStatement], *, prepare: bool = True) -> list[PGresult]:
        """Run statements with one round trip, and return their results up to the first that has failed.

        After an exception or a failed statement, the caller must close the connection.
        """
        if not psycopg.capabilities.has_pipeline():
            return self._run_separately(statements)
        self.pgconn.enter_pipeline_mode()
        is_wanted: list[bool] = []
        for statement, values in statements:
            if prepare and self._needs_preparing(statement):
                self._statement_names[statement] = self._send_prepare(statement)
                is_wanted.append(False)
            self._send_statement(statement, values)
            is_wanted.append(True)
        self.pgconn.pipeline_sync()
        replies: list[PGresult] = self.wait(_exchange_pipeline(self.pgconn))
        self.pgconn.exit_pipeline_mode()
        results: list[PGresult] = []
        for reply, wanted in zip(replies, is_wanted, strict=False):
            if has_failed(reply):
                return [*results, reply]
            if wanted:
                results.append(reply)
        return results

    def _run_separately(self, statements: Sequence[BoundStatement]) -> list[PGresult]:
        """Stand in for a pipeline, which a system's libpq lacks before version 14."""
        results: list[PGresult] = []
        for statement, values in statements:
            self._send_statement(statement, values)
            results.append(self.wait(generators.execute(self.pgconn))[-1])
            if has_failed(results[-1]):
                break
        return results

    def load_rows(self, result: PGresult) -> list[TupleRow]:
        """Return a result's rows as a cursor would."""
        if not result.ntuples:
            return []
        transformer = Transformer(self)
        transformer.set_pgresult(result)
        return transformer.load_rows(0, result.ntuples, tuple)

    def load_value(self, result: PGresult) -> bytes:
        """Return a result's only value as text."""
        value = result.get_value(0, 0) or b""
        if self._escaper is None:
            return value
        return self._escaper.unescape(value.decode()).encode()

    def _needs_preparing(self, statement: str) -> bool:
        return not self.is_pooled and statement not in self._statement_names

    def _send_prepare(self, statement: str) -> bytes:
        name = b"celeriac_%d" % len(self._statement_names)
        self.pgconn.send_prepare(name, statement.encode())
        return name

    def _send_statement(self, statement: str, values: Sequence[object]) -> None:
        formats = [Format.BINARY if isinstance(value, _BINARY_TYPES) else Format.TEXT for value in values]
        encoded = [self._encode(value) for value in values]
        if name := self._statement_names.get(statement):
            self.pgconn.send_query_prepared(name, encoded, param_formats=formats)
        else:
            self.pgconn.send_query_params(statement.encode(), encoded, param_formats=formats)

    def _encode(self, value: object) -> bytes | None:
        if value is None:
            return None
        if isinstance(value, _BINARY_TYPES):
            return bytes(value)
        text = str(value)
        if "\0" in text:
            # libpq would silently cut the text there.
            raise psycopg.DataError("PostgreSQL text fields cannot contain NUL (0x00) bytes")
        if self._escaper is not None:
            text = self._escaper.escape(text)
        return text.encode()

    def _wait_for_result(self) -> PGresult:
        results: list[PGresult] = self.wait(generators.execute(self.pgconn))
        # A commit that fails is reported after the statement's own result.
        for result in results:
            if has_failed(result):
                raise error_from_result(result)
        return results[0]


def has_failed(result: PGresult) -> bool:
    """Return whether a statement's result is an error."""
    return result.status not in (ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK)


def _exchange_pipeline(pgconn: AbstractPGconn) -> PQGen[list[PGresult]]:
    """Send the queued requests, and return a result for each."""
    yield from generators.send(pgconn)
    results: list[PGresult] = []
    while True:
        received = yield from generators.fetch_many(pgconn)
        if received and received[0].status == ExecStatus.PIPELINE_SYNC:
            return results
        results += received
        if not received or pgconn.status == ConnStatus.BAD:
            reasons = (str(error_from_result(result)) for result in results if has_failed(result))
            raise psycopg.OperationalError(next(reasons, "the connection is lost"))


def read_format_version(session: AutocommitConnection, url: PostgresUrl, format_table: str) -> int | None:
    """Return the version in a store's format table, or None if the store's tables do not exist."""
    if not session.execute(_TABLE_EXISTS, (format_table, url.schema)).fetchall():
        return None
    query = f"SELECT coalesce(max(version), 0) FROM {url.qualified_table_name(format_table)}"  # noqa: S608
    version: int = session.execute(query).fetchall()[0][0]
    return version


def create_tables(
    session: AutocommitConnection,
    url: PostgresUrl,
    format_table: str,
    script: str,
    lock: int,
    marker: str | None = None,
) -> int:
    """Run the script that creates a store's tables, unless another process was first. Return their version."""
    session.timeout_s = max(session.timeout_s, _CREATION_TIMEOUT_S)
    # The schema has its own lock. Holding both at once could deadlock with a process of an earlier release.
    with session.begin():
        session.execute("SET LOCAL lock_timeout = '60s'")
        create_schema(session.execute, url.schema, marker)
    with session.begin():
        session.execute("SET LOCAL lock_timeout = '60s'")
        session.execute(f"SELECT pg_advisory_xact_lock({lock})")
        if read_format_version(session, url, format_table) is None:
            session.execute(script.encode())
        return read_format_version(session, url, format_table) or 0


def _fetch_credentials(url: PostgresUrl) -> dict[str, str]:
    """Return the current password of the URL's credential provider, and its user if it gives one."""
    if (name := url.credential_provider) is None:
        return {}
    providers = _credential_providers.get()
    try:
        if name not in providers:
            providers[name] = load_credential_provider(name)
        credentials = providers[name].get_credentials()
    except Exception as error:  # A token service can be unavailable, like the server.
        raise psycopg.OperationalError(f"{name} has given no credentials: {error}") from error
    match credentials:
        case (str(password),):
            return {"password": password}
        case (str(user), str(password)):
            return {"user": user, "password": password}
    raise psycopg.OperationalError(f"{name}.get_credentials must return (password,) or (user, password)")


def _connect_to_any_host(url: PostgresUrl, credentials: dict[str, str], timeout_s: float) -> AbstractPGconn:
    """Return a libpq connection. psycopg's own loop waits at least 2 s for each host, regardless of a deadline."""
    parameters = {**LIBPQ_DEFAULTS, **url.connect_arguments(), **credentials, "client_encoding": "utf8"}
    parameters = conninfo.conninfo_to_dict("", **parameters)
    if "connect_timeout" in parameters:
        timeout_s = conninfo.timeout_from_conninfo(parameters)
    attempts, failures = conninfo.conninfo_attempts(parameters), []
    for index, attempt in enumerate(attempts):
        # An unreachable host must leave time for the others.
        share_s = min(timeout_s, time_left_s() / (len(attempts) - index))
        try:
            return _connect_to_host(conninfo.make_conninfo("", **attempt), _server_state(url), share_s)
        except psycopg.OperationalError as error:
            failures.append(str(error))
    raise psycopg.OperationalError("\n".join(reversed(failures)))


def _connect_to_host(address: str, server: _ServerState, timeout_s: float) -> AbstractPGconn:
    pgconn, started_at = PGconn.connect_start(address.encode()), time.monotonic()
    with ExitStack() as on_failure:
        on_failure.callback(pgconn.finish)
        status: int = PollingStatus.WRITING
        while status != PollingStatus.OK:
            if status == PollingStatus.FAILED or pgconn.status == ConnStatus.BAD:
                reason = pgconn.error_message.decode(errors="replace").strip()
                raise psycopg.OperationalError(f"connection failed: {reason}")
            wait = wait_until_readable if status == PollingStatus.READING else wait_until_writable
            if wait([pgconn.socket], _CONNECT_POLL_S):
                status = pgconn.connect_poll()
            elif _has_timed_out(server, time.monotonic() - started_at, timeout_s):
                silence.record_timeout(server)
                raise psycopg.OperationalError("connection timeout expired")
        pgconn.nonblocking = 1
        on_failure.pop_all()
    return pgconn


def _has_timed_out(server: _ServerState, waited_s: float, timeout_s: float) -> bool:
    """Return whether to end a wait. The process may have been told to stop since it began."""
    if waited_s >= timeout_s or not time_left_s():
        return True
    if waited_s < silence.STOPPING_TIMEOUT_S or not silence.is_stopping():
        return False
    is_too_slow = waited_s >= _STOPPING_TIMEOUT_S and timeout_s <= _USUAL_TIMEOUT_S
    return silence.is_given_up(server) or (is_too_slow and not silence.is_storing_last_outcome())
