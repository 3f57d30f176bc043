"""The PostgreSQL results database, with timeouts, coded errors and notifications for waiting callers."""

from __future__ import annotations

import hashlib
import importlib.util
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any

from sqlalchemy import Connection, Engine, TextClause, create_engine, inspect, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.exc import TimeoutError as PoolTimeout

from celeriac.backends.buffer import PendingResultWrite
from celeriac.backends.sql_tables import (
    VERSION,
    Dialect,
    Execute,
    escape_id_for_database,
    schema_statements,
    upsert_results_statement,
)
from celeriac.errors import ResultsError, ResultsUnavailable
from celeriac.origin import install_command
from celeriac.plan.postgres import PostgresUrl, parse_url
from celeriac.stores.forks import reset_after_fork, reset_if_forked
from celeriac.stores.postgres import create_schema
from celeriac.stores.sql import (
    ForkSafePool,
    disable_prepared_statements_if_pooled,
    is_transient_database_error,
    reset_pool_after_fork,
)
from celeriac.stores.sqlite import AdaptiveBatchSize

if importlib.util.find_spec("psycopg") is None:
    raise ResultsError(
        "RESULT-030",
        "results on PostgreSQL need the driver psycopg, which is not installed.",
        fix=install_command("postgres"),
    )

import psycopg

from celeriac.stores.postgres_connection import TimeoutConnection

CONNECT_TIMEOUT_S = 5
ANSWER_TIMEOUT_S = 10.0
#: Finished tasks are announced on this channel. A notification is limited to 8000 bytes.
CHANNEL = "celeriac_results"
_KEYS_PER_NOTIFICATION = 400
#: The advisory lock that is held while the tables are created ("CelR" in ASCII).
_SCHEMA_LOCK = 0x43656C52
#: The target duration and maximum size of one batch of deletions. It blocks only writers of the same rows.
_DELETE_BATCH_S, _MAX_DELETE_ROWS = 0.2, 1000

#: Each listening connection holds this advisory lock in shared mode ("CelL" in ASCII).
LISTENER_LOCK = 0x43656C4C
_NOTIFY = text(f"SELECT pg_notify('{CHANNEL}', marks) FROM unnest(CAST(:marks AS text[])) AS marks")


def _build_postgres_dialect(url: PostgresUrl) -> Dialect:
    prefix = url.qualified_table_name("celeriac_")
    return Dialect(
        prefix=prefix,
        types={
            "boolean": "boolean",
            "integer": "bigint",
            "octets": "bytea",
            "time": "timestamptz",
            "of_chord": f" REFERENCES {prefix}chords ON DELETE CASCADE",
            "number": "\n    number   bigserial,  -- arrival order",
        },
        now="clock_timestamp()",
        later="clock_timestamp() + CAST(:keep_s AS float8) * interval '1 second'",
        same="IS NOT DISTINCT FROM",
        one_of="= ANY(:ids)",
        some="ctid = ANY(ARRAY(SELECT ctid FROM {table} WHERE {which} LIMIT :rows FOR UPDATE SKIP LOCKED))",
        lock="FOR UPDATE",
        arrival="number",
    )


def _build_result_upsert_statement(dialect: Dialect) -> TextClause:
    """Return the statement that stores results, and returns each stored id and whether a process may be listening.

    A single statement is atomic. Rows are written in key order, so that two writers cannot deadlock. A writer that
    acquires `LISTENER_LOCK` knows that nobody listens, and delays a new listener's first read until the commit.
    """
    upsert = upsert_results_statement(
        dialect,
        "SELECT task_id, state, ready, payload, line, generation, retries, deliveries, "
        "clock_timestamp() + keep_s * interval '1 second' FROM incoming ORDER BY task_id",
    )
    return text(f"""
WITH incoming AS (
    SELECT * FROM unnest(
        CAST(:task_ids AS text[]), CAST(:states AS text[]), CAST(:readies AS boolean[]), CAST(:payloads AS bytea[]),
        CAST(:lines AS text[]), CAST(:generations AS bigint[]), CAST(:retries AS bigint[]),
        CAST(:deliveries AS bigint[]), CAST(:keeps AS float8[])
    ) AS i (task_id, state, ready, payload, line, generation, retries, deliveries, keep_s)
), stored AS ({upsert} RETURNING r.task_id)
SELECT task_id, (SELECT NOT pg_try_advisory_xact_lock({LISTENER_LOCK})) FROM stored
""")


def schema_sql(url: PostgresUrl) -> str:
    """Return the statements that create the result tables in an existing schema."""
    table = url.qualified_table_name("celeriac_results_format")
    return (
        f"{schema_statements(_build_postgres_dialect(url))}\n"
        f"CREATE TABLE {table} (version integer NOT NULL);\n"
        f"INSERT INTO {table} VALUES ({VERSION});\n"
    )


def hash_task_id_for_notification(task_id: str) -> str:
    """Return a 16-character hash that identifies a task in notifications."""
    return hashlib.blake2s(escape_id_for_database(task_id).encode(), digest_size=8).hexdigest()


class PostgresDatabase:
    """A thread-safe and fork-safe `ResultsDatabase` on PostgreSQL."""

    def __init__(self, url: str) -> None:
        """Prepare to connect on first use.

        Raises:
            ResultsError: If the URL is invalid (RESULT-031).
        """
        try:
            self._url = parse_url(url)
        except ValueError as error:
            raise ResultsError(
                "RESULT-031",
                f'"{url}" is not a database URL.',
                known=["postgresql://user:password@host:5432/database"],
                fix="fix [celeriac].results",
            ) from error
        self.at = self._url.at
        self.dialect = _build_postgres_dialect(self._url)
        self.step = AdaptiveBatchSize(_DELETE_BATCH_S, _MAX_DELETE_ROWS)
        self._write_statement = _build_result_upsert_statement(self.dialect)
        self._engine: Engine = create_engine(
            "postgresql+psycopg://",
            creator=self._connect,
            poolclass=ForkSafePool,
            isolation_level="AUTOCOMMIT",
        )
        self._preparing = threading.Lock()
        self._is_prepared = False
        reset_after_fork(self, PostgresDatabase._reset_after_fork)

    @contextmanager
    def autocommit_executor(self) -> Iterator[Execute]:
        with self._translate_errors():
            self._ensure_tables()
            with self._engine.connect() as connection:
                yield _make_statement_executor(connection)

    @contextmanager
    def transaction(self) -> Iterator[Execute]:
        with self._translate_errors():
            self._ensure_tables()
            with self._begin_transaction() as connection:
                yield _make_statement_executor(connection)

    def write(self, outcomes: Sequence[PendingResultWrite]) -> list[PendingResultWrite]:
        refused: list[PendingResultWrite] = []
        for batch in _split_into_batches_of_distinct_tasks(outcomes):
            values = {
                "task_ids": [escape_id_for_database(outcome.task_id) for outcome in batch],
                "states": [escape_id_for_database(outcome.state) for outcome in batch],
                "readies": [outcome.is_ready for outcome in batch],
                "payloads": [outcome.payload for outcome in batch],
                "lines": [outcome.run.line and escape_id_for_database(outcome.run.line) for outcome in batch],
                "generations": [outcome.run.generation for outcome in batch],
                "retries": [outcome.run.retries for outcome in batch],
                "deliveries": [outcome.run.deliveries for outcome in batch],
                "keeps": [outcome.keep_s for outcome in batch],
            }
            with self._translate_errors():
                self._ensure_tables()
                with self._engine.connect() as connection:
                    stored = {row[0]: row[1] for row in connection.execute(self._write_statement, values)}
                    if any(stored.values()):
                        _notify_finished_tasks(
                            connection, [outcome.task_id for outcome in batch if outcome.is_ready]
                        )
            refused += [outcome for outcome in batch if escape_id_for_database(outcome.task_id) not in stored]
        return refused

    def task_ids_to_query_parameter(self, task_ids: Sequence[str]) -> Sequence[str]:
        return task_ids

    def reclaim_space(self, for_s: float) -> bool:
        # Autovacuum reclaims the space.
        return False

    @contextmanager
    def open_listen_connection(self) -> Iterator[TimeoutConnection | None]:
        """Yield a dedicated autocommit connection for LISTEN, or None behind a pooler, where LISTEN does not work."""
        with self._translate_errors(), self._connect() as connection:
            connection.autocommit = True
            yield None if connection.prepare_threshold is None else connection

    def close(self) -> None:
        """Close all connections."""
        reset_if_forked()
        self._engine.dispose()

    def _connect(self) -> TimeoutConnection:
        defaults: dict[str, Any] = {
            "connect_timeout": CONNECT_TIMEOUT_S,
            "application_name": "celeriac results",
        }
        connection = TimeoutConnection.connect(**defaults | self._url.connect_arguments())
        connection.timeout_s = ANSWER_TIMEOUT_S
        disable_prepared_statements_if_pooled(connection)
        return connection

    @contextmanager
    def _begin_transaction(self) -> Iterator[Connection]:
        with self._engine.connect() as connection, connection.begin():
            # Do not change the connection's isolation level instead. Early SQLAlchemy 2.0 releases do not restore
            # autocommit afterwards, so every later write would be rolled back.
            connection.exec_driver_sql("BEGIN ISOLATION LEVEL READ COMMITTED")
            yield connection

    def _ensure_tables(self) -> None:
        if self._is_prepared:
            return
        reset_if_forked()
        with self._preparing:
            if not self._is_prepared:
                with self._begin_transaction() as connection:
                    _create_tables(connection, self._url)
                self._is_prepared = True

    def _reset_after_fork(self) -> None:
        self._preparing = threading.Lock()
        reset_pool_after_fork(self._engine)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except DBAPIError as error:
            if is_transient_database_error(error, self._engine):
                raise self._unavailable_error(error) from error
            raise ResultsError(
                "RESULT-034",
                f"PostgreSQL rejected a statement of the result backend: {_error_first_line(error)}.",
                at=self.at,
                fix="allow this user to create and use tables, or use a separate database for results",
            ) from error
        except (PoolTimeout, psycopg.OperationalError) as error:
            raise self._unavailable_error(error) from error

    def _unavailable_error(self, error: Exception) -> ResultsUnavailable:
        return ResultsUnavailable(
            "RESULT-033",
            f"the result backend on PostgreSQL is unavailable: {_error_first_line(error)}.",
            at=self.at,
            fix="check that the server is running, accepts this user, and has free connections and disk space",
        )


def _notify_finished_tasks(connection: Connection, task_ids: Sequence[str]) -> None:
    """Announce finished tasks in a transaction of their own.

    NOTIFY holds a server-wide lock until its commit ends. A transaction that writes no rows commits without waiting
    for the disk or a replica.
    """
    keys = [hash_task_id_for_notification(task_id) for task_id in task_ids]
    starts = range(0, len(keys), _KEYS_PER_NOTIFICATION)
    if marks := [" ".join(keys[start : start + _KEYS_PER_NOTIFICATION]) for start in starts]:
        # The results are already stored, and waiters also poll.
        with suppress(DBAPIError):
            connection.execute(_NOTIFY, {"marks": marks})


@lru_cache(maxsize=200)
def _cached_text_clause(statement: str) -> TextClause:
    return text(statement)


def _make_statement_executor(connection: Connection) -> Execute:
    def execute(statement: str, values: Mapping[str, Any]) -> Any:
        return connection.execute(_cached_text_clause(statement), values)

    return execute


def _split_into_batches_of_distinct_tasks(
    outcomes: Sequence[PendingResultWrite],
) -> list[list[PendingResultWrite]]:
    """Split outcomes into batches that contain each task at most once, preserving each task's order."""
    rounds: list[list[PendingResultWrite]] = []
    written: dict[str, int] = {}
    for outcome in outcomes:
        place = written.get(outcome.task_id, 0)
        written[outcome.task_id] = place + 1
        if place == len(rounds):
            rounds.append([])
        rounds[place].append(outcome)
    return rounds


def _error_first_line(error: Exception) -> str:
    """Return the first line of the server's or driver's error message."""
    message = str(getattr(error, "orig", None) or error).strip() or type(error).__name__
    return message.splitlines()[0].rstrip(".")


def _create_tables(connection: Connection, url: PostgresUrl) -> None:
    """Create the tables in the caller's transaction, unless they exist.

    Raises:
        ResultsError: If a newer release created them (RESULT-032).
    """
    if _has_tables(connection, url):
        return
    connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": _SCHEMA_LOCK})
    # Another process may have created them while this one waited for the lock.
    if not _has_tables(connection, url):
        create_schema(connection.exec_driver_sql, url.schema)
        connection.exec_driver_sql(schema_sql(url))


def _has_tables(connection: Connection, url: PostgresUrl) -> bool:
    # Query the catalog, because `to_regclass` can cache a negative answer.
    if not inspect(connection).has_table("celeriac_results_format", url.schema):
        return False
    table = url.qualified_table_name("celeriac_results_format")
    version = connection.exec_driver_sql(f"SELECT max(version) FROM {table}").scalar() or 0
    if version > VERSION:
        raise ResultsError(
            "RESULT-032",
            f"the result tables have format {version}, which a newer Celeriac created.",
            known=[str(VERSION)],
            fix="upgrade celeriac here, or give results another database",
        )
    return True
