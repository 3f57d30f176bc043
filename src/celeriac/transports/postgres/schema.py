"""The broker's SQL for other programs to run: migrations, autoscalers and the application's transactions."""

from collections.abc import Iterable
from importlib.resources import files

from celeriac.plan.postgres import PostgresUrl
from celeriac.system.clock import SYSTEM
from celeriac.transports.lease_timing import LeaseTiming
from celeriac.transports.payload import KombuPayload
from celeriac.transports.postgres.rows import encode_message_columns_and_content

VERSION = 1
#: The tables that every user of the broker reads and writes.
TABLES = tuple(
    f"celeriac_{name}"
    for name in ("messages", "payloads", "receipts", "consumers", "queues", "exchanges", "bindings")
)
#: The exchange whose bindings record each consumer's plan: its name is the routing key, and its id the queue.
PLANS_EXCHANGE = "celeriac.plans"
#: The server's time in seconds since the epoch.
NOW = "date_part('epoch', clock_timestamp())"

#: Nearly all rows of a queue are short-lived, so the default threshold of 20% and the default pace are too slow.
_VACUUM = (
    "autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 1000, "
    "autovacuum_vacuum_cost_limit = 2000, vacuum_index_cleanup = on"
)
#: A queue can grow from nothing to millions of rows between two runs of ANALYZE, so plans must not follow statistics.
#: Without the lock timeout, a locked table would collect a waiting session for every call that a client gave up on.
_FUNCTION = (
    "LANGUAGE plpgsql\n"
    "SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off\n"
    "SET plan_cache_mode = force_generic_plan SET lock_timeout = '5s'"
)


def clock_offset_sql(host_time: str) -> str:
    """Return the SQL for what must be added to a host's times, given the SQL for that host's current time.

    A delay then lasts as long as the host meant it to, whatever its clock says. Half a second is treated as latency,
    so that tasks with the same `eta` have the same due time.
    """
    return (
        f"(SELECT CASE WHEN abs(offset_s) > 0.5 THEN offset_s ELSE 0 END"
        f" FROM (SELECT {NOW} - CAST({host_time} AS float8) AS offset_s) AS clock)"
    )


def schema_sql(url: PostgresUrl) -> str:
    """Return the statements that create the broker's tables and functions in an existing schema."""
    template = files(__package__).joinpath("schema.sql").read_text(encoding="utf-8")
    schema, outage = f'"{url.schema}"', LeaseTiming(1).outage_after_s
    return template.format(schema=schema, version=VERSION, vacuum=_VACUUM, function=_FUNCTION, outage=outage)


def build_backlog_count_query(schema: str, queues: Iterable[str]) -> str:
    """Return a query without parameters that counts the ready, due and fetched messages of some queues."""
    names = ", ".join("E'" + name.replace("\\", "\\\\").replace("'", "''") + "'" for name in queues)
    return (
        f'SELECT count(*) FROM "{schema}".celeriac_messages'
        f" WHERE queue IN ({names or 'NULL'}) AND (due IS NULL OR due <= {NOW})"
    )


def build_message_insert_statement(
    schema: str, queue: str, message: KombuPayload
) -> tuple[str, dict[str, object]]:
    """Return a statement and its parameters that store a kombu payload in the caller's transaction.

    The statement locks no existing row and sends no notification. It ignores idempotency keys and length limits.
    """
    now = SYSTEM.wall()
    columns, envelope, body = encode_message_columns_and_content(message, queue, now)
    statement = f"""
        WITH message AS (
            INSERT INTO "{schema}".celeriac_messages (queue, priority, lane, size, due, expires, task_id, task)
            VALUES (
                %(queue)s, %(priority)s, %(lane)s, %(size)s, %(due)s + {clock_offset_sql("%(now)s")},
                {NOW} + %(ttl_s)s, %(task_id)s, %(task)s
            ) RETURNING id
        )
        INSERT INTO "{schema}".celeriac_payloads
        SELECT id, %(is_text)s, CAST(%(envelope)s AS bytea), CAST(%(body)s AS bytea) FROM message
    """
    names = ("queue", "priority", "due", "ttl_s", "task_id", "task", "is_text")
    return statement, {
        **{name: getattr(columns, name) for name in names},
        "now": now,
        "lane": columns.priority * 3,
        "size": len(envelope) + len(body or b""),
        "envelope": envelope,
        "body": body,
    }
