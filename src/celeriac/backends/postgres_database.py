"""The PostgreSQL results database, with timeouts, coded errors and notifications for waiting callers."""

import hashlib
import importlib.util
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import lru_cache
from itertools import batched
from typing import Any

import msgspec

from celeriac.backends.buffer import PendingResultWrite, UnstorableTaskId
from celeriac.backends.sql_tables import (
    VERSION,
    Execute,
    SqlDialect,
    escape_id_for_database,
    schema_statements,
    upsert_results_statement,
)
from celeriac.connections.postgres import TRANSIENT_STATES
from celeriac.connections.sqlite import AdaptiveBatchSize
from celeriac.errors import ResultsError, ResultsUnavailable
from celeriac.origin import install_command
from celeriac.plan.postgres import PostgresUrl, parse_url

if importlib.util.find_spec("psycopg") is None:
    raise ResultsError(
        "RESULT-030",
        "results on PostgreSQL need the driver psycopg, which is not installed.",
        fix=install_command("postgres"),
        is_permanent=True,
    )

import psycopg

from celeriac.connections.postgres_connection import AutocommitConnection, create_tables, read_format_version
from celeriac.connections.postgres_listener import NotificationChannel
from celeriac.connections.postgres_pool import PoolLimits, get_shared_connection_pool

_LIMITS = PoolLimits(
    "results", max_connections=8, connect_timeout_s=5.0, reply_timeout_s=10.0, is_parallel=True
)
_FORMAT_TABLE = "celeriac_results_format"
#: Finished tasks are announced on this channel. A notification is limited to 8000 bytes.
CHANNEL = "celeriac_results"
_KEYS_PER_NOTIFICATION = 400
#: The advisory lock that is held while the tables are created ("CelR" in ASCII).
_SCHEMA_LOCK = 0x43656C52
#: The target duration and maximum size of one batch of deletions. It blocks only writers of the same rows.
_DELETE_BATCH_S, _MAX_DELETE_ROWS = 0.2, 1000

#: Each listening connection holds this advisory lock in shared mode ("CelL" in ASCII).
LISTENER_LOCK = 0x43656C4C
#: A caller that waits repeatedly keeps its listening connection between the waits.
FINISHED_TASKS = NotificationChannel(CHANNEL, LISTENER_LOCK, linger_s=10.0, is_polled=True)
#: A parameter in the notation that SQLite uses too.
_PARAMETER = re.compile(r"(?<![:\w]):(\w+)")
#: Stands for the schema in statements, which are built before a connection has shown where the tables are.
_SCHEMA = "<schema>."


def _build_postgres_dialect(prefix: str) -> SqlDialect:
    return SqlDialect(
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


def build_results_statement(dialect: SqlDialect, queries: str = "", condition: str = "true") -> str:
    """Return the statement that stores the results of `_encode_batch`.

    Its value lists the stored ids, and says whether a process may be listening. `queries` are further WITH queries,
    each followed by a comma, which can read `incoming`. The results are stored only if `condition` holds.

    A single statement is atomic. Rows are written in key order, so that two writers cannot deadlock. A writer that
    acquires `LISTENER_LOCK` knows that nobody listens, and delays a new listener's first read until the commit.
    """
    upsert = upsert_results_statement(
        dialect,
        "SELECT task_id, state, ready, substr(CAST($2 AS bytea), start, size), line, generation, retries, deliveries, "
        f"clock_timestamp() + keep_s * interval '1 second' FROM incoming WHERE {condition} ORDER BY task_id",
    )
    return f"""
WITH incoming AS (
    SELECT * FROM json_to_recordset($1) AS i (
        task_id text, state text, ready boolean, start integer, size integer, line text, generation bigint,
        retries bigint, deliveries bigint, keep_s float8
    )
), {queries} stored AS ({upsert} RETURNING r.task_id)
SELECT json_build_array(ARRAY(SELECT task_id FROM stored), NOT pg_try_advisory_xact_lock({LISTENER_LOCK}))
"""


def _encode_batch(batch: Sequence[PendingResultWrite]) -> tuple[str, bytes]:
    """Return the columns of some results as JSON, and their concatenated payloads."""
    rows, start = [], 1
    for outcome in batch:
        run = outcome.run
        rows.append(
            {
                "task_id": escape_id_for_database(outcome.task_id),
                "state": escape_id_for_database(outcome.state),
                "ready": outcome.is_ready,
                "start": start,
                "size": len(outcome.payload),
                "line": run.line and escape_id_for_database(run.line),
                "generation": run.generation,
                "retries": run.retries,
                "deliveries": run.deliveries,
                "keep_s": outcome.keep_s,
            }
        )
        start += len(outcome.payload)
    return msgspec.json.encode(rows).decode(), b"".join(outcome.payload for outcome in batch)


def schema_sql(url: PostgresUrl) -> str:
    """Return the statements that create the result tables in an existing schema."""
    table = url.qualified_table_name(_FORMAT_TABLE)
    dialect = _build_postgres_dialect(url.qualified_table_name("celeriac_"))
    return (
        f"{schema_statements(dialect)}\n"
        f"CREATE TABLE {table} (version integer NOT NULL);\n"
        f"INSERT INTO {table} VALUES ({VERSION});\n"
    )


def hash_task_id_for_notification(task_id: str) -> str:
    """Return a 16-character hash that identifies a task in notifications."""
    return hashlib.blake2s(escape_id_for_database(task_id).encode(), digest_size=8).hexdigest()


class PostgresDatabase:
    """A thread-safe and fork-safe `ResultsDatabase` on PostgreSQL. It shares its connections with the broker."""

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
        self.dialect = _build_postgres_dialect(f"{_SCHEMA}celeriac_")
        self.step = AdaptiveBatchSize(_DELETE_BATCH_S, _MAX_DELETE_ROWS)
        self._write_statement = build_results_statement(self.dialect)
        self.pool = get_shared_connection_pool(self._url)
        self.listener = self.pool.listener
        self._has_tables = self._is_in_use = False
        self._schema, self._qualifier = self._url.schema, ""

    @contextmanager
    def autocommit_executor(self) -> Iterator[Execute]:
        with self._session() as session:
            yield _make_statement_executor(session, self._qualifier)

    @contextmanager
    def transaction(self) -> Iterator[Execute]:
        # After an exception the pool closes the connection, which rolls the transaction back.
        with self._session() as session, session.begin():
            yield _make_statement_executor(session, self._qualifier)

    def write(self, outcomes: Sequence[PendingResultWrite]) -> list[PendingResultWrite]:
        return self.write_with(self._write_statement, outcomes)

    def write_with(
        self, statement: str, outcomes: Sequence[PendingResultWrite], *parameters: str | bytes
    ) -> list[PendingResultWrite]:
        """Like `write`, but with a statement of `build_results_statement` whose own parameters start at $3."""
        refused: list[PendingResultWrite] = []
        for batch in _split_into_batches_of_distinct_tasks(outcomes):
            values = (*_encode_batch(batch), *parameters)
            with self._session() as session:
                reply = session.fetch_value(_qualify(statement, self._qualifier), *values)
                refused += _announce(session, batch, *msgspec.json.decode(reply))
        return refused

    def store_with_query(
        self, outcomes: Sequence[PendingResultWrite], query: str, *parameters: str | bytes
    ) -> list[PendingResultWrite]:
        """Like `write`, in the statement of a query that has the parameters $1, $2 and so on, and one row."""
        return self.write_with(_join(self._write_statement, query), outcomes, *parameters)

    def task_ids_to_query_parameter(self, task_ids: Sequence[str]) -> Sequence[str]:
        return task_ids

    @contextmanager
    def temporary_use(self) -> Iterator[bool]:
        was_in_use = self._is_in_use
        try:
            yield self._has_tables or self._find_tables()
        finally:
            if not was_in_use:
                self.close()

    def _find_tables(self) -> bool:
        with self._translate_errors(), self.pool.borrow_connection(self, _LIMITS) as session:
            return read_format_version(session, self._locate_tables(session), _FORMAT_TABLE) is not None

    def _locate_tables(self, session: AutocommitConnection) -> PostgresUrl:
        """Return the URL with the schema that has the tables, or will have them."""
        url = replace(self._url, schema=self.pool.find_schema(session, self._url, "store"))
        session.use_schema(url.schema)
        self._schema, self._qualifier = url.schema, url.qualified_table_name("")
        return url

    def reclaim_space(self, for_s: float) -> bool:
        # Autovacuum reclaims the space.
        return False

    def close(self) -> None:
        """Close the connections, unless the broker is using them too."""
        self._is_in_use = False
        self.pool.remove_user(self)

    @contextmanager
    def _session(self) -> Iterator[AutocommitConnection]:
        self._is_in_use = True
        with self._translate_errors(), self.pool.borrow_connection(self, _LIMITS) as session:
            if not self._has_tables:
                url = self._locate_tables(session)
                _ensure_tables(session, url, self.pool.find_marker(self._url, "store"))
                self._has_tables = True
            session.use_schema(self._schema)
            yield session

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except psycopg.Error as error:
            reason = (str(error).strip() or type(error).__name__).splitlines()[0].rstrip(".")
            if _is_transient(error):
                raise ResultsUnavailable(
                    "RESULT-033",
                    f"the result backend on PostgreSQL is unavailable: {reason}.",
                    at=self.at,
                    fix="check that the server is running, accepts this user, and has free connections and disk space",
                ) from error
            if _is_key_too_long(error):
                raise UnstorableTaskId(
                    "RESULT-037",
                    f"PostgreSQL cannot index the id of a task or group: {reason}.",
                    at=self.at,
                    fix="use ids of at most 2,000 bytes",
                ) from error
            raise ResultsError(
                "RESULT-034",
                f"PostgreSQL rejected a statement of the result backend: {reason}.",
                at=self.at,
                fix="allow this user to create and use tables, or use a separate database for results",
            ) from error


def _is_key_too_long(error: psycopg.Error) -> bool:
    # A server that is close to transaction id wraparound uses the same state, but names no constraint.
    return isinstance(error, psycopg.errors.ProgramLimitExceeded) and bool(error.diag.constraint_name)


def _is_transient(error: psycopg.Error) -> bool:
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError | psycopg.InterfaceError)
    # A fatal error has ended the session, whatever its cause.
    return error.sqlstate.startswith(TRANSIENT_STATES) or error.diag.severity_nonlocalized in (
        "FATAL",
        "PANIC",
    )


@lru_cache(maxsize=32)
def _join(results_statement: str, query: str) -> str:
    renumbered = re.sub(r"\$(\d)\b(?=[,):])", lambda number: f"${int(number[1]) + 2}", query)
    return f"{results_statement}, other.* FROM ({renumbered}) AS other"


def _announce(
    session: AutocommitConnection, batch: Sequence[PendingResultWrite], ids: list[str], has_listener: bool
) -> list[PendingResultWrite]:
    """Notify the callers that are waiting for a batch, and return the outcomes that are not among the stored `ids`."""
    if ids and has_listener:
        _notify_finished_tasks(session, [outcome.task_id for outcome in batch if outcome.is_ready])
    if len(ids) == len(batch):
        return []
    stored = set(ids)
    return [outcome for outcome in batch if escape_id_for_database(outcome.task_id) not in stored]


def _notify_finished_tasks(session: AutocommitConnection, task_ids: Sequence[str]) -> None:
    """Announce finished tasks in a transaction of their own.

    NOTIFY holds a server-wide lock until its commit ends. A transaction that writes no rows commits without waiting
    for the disk or a replica.
    """
    keys = [hash_task_id_for_notification(task_id) for task_id in task_ids]
    # The results are already stored, and waiters also poll.
    with suppress(psycopg.Error):
        for chunk in batched(keys, _KEYS_PER_NOTIFICATION):
            marks = " ".join(chunk)
            session.fetch_value("SELECT pg_notify($1, $2)", CHANNEL, marks)


@lru_cache(maxsize=200)
def _qualify(statement: str, qualifier: str) -> str:
    return statement.replace(_SCHEMA, qualifier)


@lru_cache(maxsize=200)
def _to_psycopg_notation(statement: str) -> str:
    return _PARAMETER.sub(r"%(\1)s", statement.replace("%", "%%"))


def _make_statement_executor(session: AutocommitConnection, qualifier: str) -> Execute:
    def execute(statement: str, values: Mapping[str, object]) -> Any:
        return session.execute(_to_psycopg_notation(_qualify(statement, qualifier)), values)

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


def _ensure_tables(session: AutocommitConnection, url: PostgresUrl, marker: str | None) -> None:
    """Create the tables, unless they exist.

    Raises:
        ResultsError: If a newer release created them (RESULT-032).
    """
    version = read_format_version(session, url, _FORMAT_TABLE)
    if version is None:
        version = create_tables(session, url, _FORMAT_TABLE, schema_sql(url), _SCHEMA_LOCK, marker)
    if version > VERSION:
        raise ResultsError(
            "RESULT-032",
            f"the result tables have format {version}, which a newer Celeriac created.",
            known=[str(VERSION)],
            fix="upgrade celeriac here, or give results another database",
        )
