"""Selection of the table that a caller writes to, which must be the one that the relays read."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, MutableMapping, Sequence
from contextlib import closing
from typing import Any, Generic, NamedTuple, TypeVar

from sqlalchemy import URL

from celeriac.errors import BrokerError, SendingError
from celeriac.events import emit
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.plan.postgres import parse_url
from celeriac.publish.outbox.databases import managed_schema
from celeriac.publish.outbox.store import Outbox, no_table_error
from celeriac.publish.outbox.table import (
    MANAGED_NAME,
    NAME,
    DatabaseInfo,
    SchemaAccess,
    describe_database,
    describe_schema,
)
from celeriac.stores.forks import delay_forks, reset_after_fork, reset_if_forked

#: The longest that a caller waits for a lookup. Behind a pooler, callers may be holding every available connection.
LOOKUP_WAIT_S = 5.0

Answer = TypeVar("Answer")


class CallerConnection(NamedTuple):
    """The connection that runs the caller's transaction.

    Attributes:
        kind: "postgresql" or "sqlite".
        source: The URL of its engine, or the alias of its Django database.
        at: Its database, for error messages.
        fetch_row: Runs a query and returns the first row.
        cache: Stores results for as long as the connection reaches the same database.
    """

    kind: str
    source: URL | str
    at: str
    fetch_row: Callable[[str], Sequence[Any]]
    cache: MutableMapping[Any, Any]

    def uses_url(self, url: str, database_name: str) -> bool:
        """Return whether a URL of the plan names the connection's PostgreSQL database in the same way."""
        if not capabilities_of(url).is_postgres:
            return False
        try:
            plans = parse_url(url)
            if isinstance(self.source, str):
                return plans.django_alias == self.source
            own = parse_url(self.source.render_as_string(hide_password=False))
        except ValueError:
            return False
        # An engine can change its database in code, so its URL alone is not proof.
        ignored = {"password": ""}
        is_same = {"port": "5432"} | own.options | ignored == {"port": "5432"} | plans.options | ignored
        return is_same and self.kind == "postgresql" and database_name == plans.options.get("dbname")


class OutboxDestination:
    """Verifies that a caller's connection reaches the plan's outbox, and finds the outbox's table.

    This needs only the caller's connection if the caller and the plan name the database in the same way. Otherwise a
    thread looks up the plan's database once, and the caller continues without the answer if it takes too long.
    """

    def __init__(self, plan: Plan, url: str) -> None:
        self._plan, self._url = plan, url
        self._managed_schema = managed_schema(url)
        self._database = BackgroundQuery(lambda: self._query(Outbox.describe_database))
        self._created = BackgroundQuery(lambda: self._query(Outbox.create_managed_table))

    def table_for(self, caller: CallerConnection) -> tuple[str, str]:
        """Return the schema and the name of the outbox table that the relays read.

        Raises:
            SendingError: If the table is missing (SEND-011) or forbidden (SEND-023), or the plan specifies another
                database (SEND-013).
        """
        key = ("celeriac-outbox", self._url)
        found: tuple[str, str] | None = caller.cache.get(key)
        if found is None:
            if self._managed_schema is None:
                found, is_verified = self._find_migrated_table(caller)
            else:
                found = (self._managed_schema, MANAGED_NAME)
                is_verified = self._verify_managed_table(caller, self._managed_schema)
            if is_verified:
                caller.cache[key] = found
        return found

    def _find_migrated_table(self, caller: CallerConnection) -> tuple[tuple[str, str], bool]:
        callers = describe_database(caller.kind, caller.fetch_row)
        if not callers.has_outbox:
            raise no_table_error(caller.at)
        relays: DatabaseInfo | None = callers
        if isinstance(caller.source, str):
            is_same = self._url in (
                f"django://{caller.source}",
                "django://" if caller.source == "default" else None,
            )
        else:
            # An engine can change its search path in code.
            is_same = callers.schema == "public" and caller.uses_url(self._url, callers.name)
        if not is_same:
            relays = self._database.result(
                lambda old: old.identity == callers.identity and old.schema is not None
            )
        if relays is not None and relays.identity != callers.identity:
            raise self._other_database_error(caller)
        schema = (relays or callers).schema
        if schema is None:
            raise SendingError(
                "SEND-019",
                "the table celeriac_outbox exists only in schemas that workers do not read. Nothing was sent.",
                at=self._url,
                fix="create it in the default schema (usually public), where it serves all tenants",
            )
        return (schema, NAME), relays is not None

    def _verify_managed_table(self, caller: CallerConnection, schema: str) -> bool:
        """Have the table created if necessary. Return False if the plan's database did not answer in time."""
        if caller.kind != "postgresql":
            raise self._other_database_error(caller)
        callers = describe_schema(schema, caller.fetch_row)
        has_table = MANAGED_NAME in callers.tables
        relays: SchemaAccess | None = callers
        if not (has_table and caller.uses_url(self._url, callers.name)):
            # The caller's transaction must not create the table, because its locks would block other senders.
            relays = self._created.result(lambda old: has_table and old.identity == callers.identity)
        if relays is None and not has_table:
            raise SendingError(
                "SEND-024",
                f"the table {schema}.{MANAGED_NAME} is missing and could not be created: "
                f"{self._created.failure}. Nothing was sent.",
                at=self._url,
                fix="send again when the plan's database is available, or create the tables with `celeriac render sql`",
            )
        if relays is not None and relays.identity != callers.identity:
            raise self._other_database_error(caller)
        if not has_table:
            callers = describe_schema(schema, caller.fetch_row)
        if MANAGED_NAME in callers.forbidden:
            raise SendingError(
                "SEND-023",
                f"the transaction's user may not insert into {schema}.{MANAGED_NAME}. Nothing was sent.",
                at=caller.at,
                fix=f'grant that user USAGE on the schema "{schema}" and SELECT and INSERT on its tables',
            )
        return relays is not None

    def _query(self, method: Callable[[Outbox], Answer]) -> Answer:
        with closing(Outbox(self._plan)) as outbox:
            return method(outbox)

    def _other_database_error(self, caller: CallerConnection) -> SendingError:
        return SendingError(
            "SEND-013",
            f"the plan's outbox is in another database, {self._url}. Nothing was sent.",
            at=caller.at,
            fix="set [sending.outbox].database to the database of this transaction",
        )


class BackgroundQuery(Generic[Answer]):
    """A query of the plan's database, which runs in a thread on a connection of its own.

    Args:
        query: Raises SEND-015 or a `BrokerError` if the database is unavailable. Other exceptions reach the caller
            of `result`.
    """

    def __init__(self, query: Callable[[], Answer]) -> None:
        self._query = query
        self._reset()
        reset_after_fork(self, BackgroundQuery._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._attempt: _QueryAttempt[Answer] | None = None
        self.failure = f"no answer within {LOOKUP_WAIT_S:g}s"

    def result(self, is_current: Callable[[Answer], bool]) -> Answer | None:
        """Return the query's result, or None if it is not ready in time. Callers do not wait for a retry.

        Args:
            is_current: Whether an earlier answer can be reused. A mismatch can be stale, because the server may have
                restarted or a migration may have run.
        """
        reset_if_forked()
        with self._lock:
            attempt = self._attempt
            if attempt is None or (
                attempt.finished.is_set() and (attempt.answer is None or not is_current(attempt.answer))
            ):
                is_retry = attempt is not None and attempt.answer is None and attempt.error is None
                attempt = self._attempt = _QueryAttempt(0.0 if is_retry else LOOKUP_WAIT_S)
                threading.Thread(
                    target=self._run, args=(attempt, is_retry), name="celeriac-outbox-lookup", daemon=True
                ).start()
        attempt.finished.wait(max(attempt.deadline - time.monotonic(), 0.0))
        if attempt.error is not None:
            raise attempt.error
        return attempt.answer

    def _run(self, attempt: _QueryAttempt[Answer], is_retry: bool) -> None:
        try:
            with delay_forks():
                attempt.answer = self._query()
        except Exception as error:
            if isinstance(error, BrokerError) or (
                isinstance(error, SendingError) and error.code == "SEND-015"
            ):
                self.failure = (
                    error.message.splitlines()[0].removesuffix(" Its tasks are not lost.").rstrip(".")
                )
                if not is_retry:
                    emit("tasks", "outbox.trouble", error=str(error))
            else:
                attempt.error = error
        finally:
            attempt.finished.set()


class _QueryAttempt(Generic[Answer]):
    def __init__(self, wait_s: float) -> None:
        self.deadline = time.monotonic() + wait_s
        self.finished = threading.Event()
        self.answer: Answer | None = None
        self.error: Exception | None = None
