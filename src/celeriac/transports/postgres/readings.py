"""Readings from the server of a PostgreSQL broker. They need no special privilege and create nothing."""

from contextlib import closing, suppress

import msgspec
import psycopg
from psycopg.rows import dict_row

from celeriac.connections.postgres_connection import AutocommitConnection
from celeriac.plan import Plan
from celeriac.plan.postgres import parse_broker_url
from celeriac.transports.postgres.schema import PLANS_EXCHANGE
from celeriac.transports.readings import PostgresState

_CONNECT_TIMEOUT_S, _REPLY_TIMEOUT_S = 5.0, 10.0


_STATE = """
WITH own AS (SELECT oid FROM pg_namespace WHERE nspname = %(schema)s),
tables AS (SELECT oid, relname FROM pg_class WHERE relnamespace = (SELECT oid FROM own) AND relkind IN ('r', 'p')),
clients AS (SELECT * FROM pg_stat_activity WHERE datname IS NOT NULL AND usesysid IS NOT NULL)
SELECT current_user::text AS "user", current_database()::text AS database, pg_is_in_recovery() AS is_standby,
    current_setting('transaction_read_only')::boolean AS is_read_only,
    current_setting('synchronous_commit') AS synchronous_commit,
    current_setting('autovacuum')::boolean AS has_autovacuum,
    current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0) AS max_connections,
    least(
        (SELECT nullif(rolconnlimit, -1) FROM pg_roles WHERE rolname = session_user),
        (SELECT nullif(datconnlimit, -1) FROM pg_database WHERE datname = current_database())
    ) AS own_limit,
    (SELECT count(*) FROM clients) AS connections,
    (SELECT count(*) FROM clients WHERE datname = current_database() AND starts_with(application_name, 'celeriac'))
        AS own_connections,
    EXISTS (SELECT FROM own) AS has_schema,
    EXISTS (SELECT FROM tables WHERE starts_with(relname, 'celeriac_')) AS has_tables,
    coalesce(
        (SELECT has_schema_privilege(oid, 'CREATE') FROM own), has_database_privilege(current_database(), 'CREATE')
    ) AS may_create,
    coalesce((SELECT has_schema_privilege(oid, 'USAGE') FROM own), true) AS may_use_schema,
    ARRAY(
        SELECT relname::text FROM tables
        WHERE (starts_with(relname, 'celeriac_') OR %(schema)s <> 'public') AND NOT (
            has_table_privilege(oid, 'SELECT') AND has_table_privilege(oid, 'INSERT')
            AND has_table_privilege(oid, 'UPDATE') AND has_table_privilege(oid, 'DELETE')
        ) ORDER BY 1
    ) AS forbidden_tables
"""
# A snapshot holds back its own database. A transaction that has written holds back every database.
_BLOCKERS = """
SELECT * FROM (
    SELECT CASE WHEN datname IS NULL THEN 'replica' ELSE 'backend' END AS kind, pid, application_name AS name,
        usename::text AS "user", state, extract(epoch FROM clock_timestamp() - xact_start)::float8 AS age_s,
        greatest(
            age(backend_xid), CASE WHEN datname IS NULL OR datname = current_database() THEN age(backend_xmin) END
        ) AS transactions, backend_xid IS NOT NULL AS has_written
    FROM pg_stat_activity
    WHERE pid <> pg_backend_pid() AND usesysid IS NOT NULL AND coalesce(query, '') !~* '^\\s*vacuum'
    UNION ALL
    SELECT 'slot', active_pid, slot_name::text, NULL, NULL, NULL, age(xmin), false FROM pg_replication_slots
    UNION ALL
    SELECT 'prepared', NULL, gid, owner::text, NULL, extract(epoch FROM clock_timestamp() - prepared)::float8,
        age(transaction), true
    FROM pg_prepared_xacts
) AS blockers
WHERE transactions IS NOT NULL ORDER BY transactions DESC, age_s DESC NULLS FIRST, has_written DESC LIMIT 20
"""
_CONSUMING_PLANS = """
SELECT DISTINCT b.routing_key AS name
FROM "{schema}".celeriac_bindings AS b JOIN "{schema}".celeriac_consumers AS c ON b.queue = c.id::text
WHERE b.exchange = %s AND c.expires > date_part('epoch', clock_timestamp()) ORDER BY 1
"""


def read_state(plan: Plan) -> PostgresState:
    """Return the state of the broker's server. Errors from psycopg propagate."""
    url = parse_broker_url(plan.broker)
    connection = AutocommitConnection.open(url, _CONNECT_TIMEOUT_S, _REPLY_TIMEOUT_S)
    plans: list[str] = []
    with closing(connection):
        with connection.begin():
            cursor = connection.cursor(row_factory=dict_row)
            (state,) = cursor.execute(_STATE, {"schema": url.schema}).fetchall()
            blockers = cursor.execute(_BLOCKERS).fetchall()
        # Another rule reports a missing privilege.
        with suppress(psycopg.errors.InsufficientPrivilege, psycopg.errors.UndefinedTable):
            query = _CONSUMING_PLANS.format(schema=url.schema).encode()
            plans = [name for (name,) in connection.execute(query, (PLANS_EXCHANGE,))]
    extra = {
        "schema": url.schema,
        "is_pooled": connection.is_pooled,
        "blockers": blockers,
        "consuming_plans": plans,
    }
    return msgspec.convert(state | extra, PostgresState)
