"""The driver of the PostgreSQL broker."""

from __future__ import annotations

from typing import Any

from celeriac.transports.driver import Driver
from celeriac.transports.postgres import errors
from celeriac.transports.postgres.admin import PostgresAdmin
from celeriac.transports.postgres.database import BrokerDatabase, ConnectionOptions
from celeriac.transports.postgres.schema import TABLES
from celeriac.transports.settings import BrokerSettings

# isort: split
from celeriac.stores.postgres_pool import ConnectionPool

_ADMIN_OPTIONS = ConnectionOptions(connect_timeout=3.0, max_connections=1)
_MISSING_PRIVILEGE = """
SELECT privilege || ' on table ' || name
FROM unnest(%s::text[]) AS name, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege
WHERE NOT has_table_privilege('{schema}.' || name, privilege) LIMIT 1
"""
_MAY_CREATE = """
SELECT coalesce(
    (SELECT has_schema_privilege(oid, 'CREATE') FROM pg_namespace WHERE nspname = %s),
    has_database_privilege(current_database(), 'CREATE')
), current_setting('transaction_read_only') = 'on'
"""


class PostgresDriver(Driver):
    """The driver for `postgresql://` and `django://` URLs."""

    def open_admin(self, settings: BrokerSettings) -> PostgresAdmin:
        # Its own connection keeps slow searches from delaying the renewal of a lease in the same process.
        url = errors.parse_broker_url_or_raise(settings.url)
        return PostgresAdmin(BrokerDatabase(url, _ADMIN_OPTIONS, ConnectionPool(url)))

    def check_writable(self, channel: Any) -> None:
        """Check the server's mode and the user's privileges, without writing anything."""
        database: BrokerDatabase = channel.database
        with database.borrow_connection() as session:
            ((may_create, is_read_only),) = session.execute(_MAY_CREATE, (database.url.schema,)).fetchall()
            if is_read_only:
                raise errors.read_only_error("it accepts no writes", database.url)
        if not database.has_tables() and not may_create:
            raise errors.missing_privilege_error("it cannot create the broker's tables", database.url)
        if missing := database.execute_if_tables_exist(_MISSING_PRIVILEGE, (list(TABLES),)):
            raise errors.missing_privilege_error(missing[0][0], database.url)
