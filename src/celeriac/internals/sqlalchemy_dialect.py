"""A psycopg dialect that starts without requests. SQLAlchemy's own waits for six, which delay a process's first send.

The private methods are the hooks of third-party dialects. If SQLAlchemy renames one, it just makes that request again.
"""

from typing import Any

from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg


class QuickStartDialect(PGDialect_psycopg):
    """Takes its facts from a borrowed connection, which has learned them while connecting."""

    supports_statement_cache = True

    def get_default_isolation_level(self, dbapi_conn: object) -> Any:
        return "READ COMMITTED"

    def _get_server_version_info(self, connection: Any) -> tuple[int, ...]:
        return divmod(connection.connection.driver_connection.info.server_version, 10_000)

    def _get_default_schema_name(self, connection: Any) -> str:
        base: Any = super()
        return connection.connection.driver_connection.schema or base._get_default_schema_name(connection)

    def _set_backslash_escapes(self, connection: Any) -> None:
        info = connection.connection.driver_connection.info
        self._backslash_escapes = info.parameter_status("standard_conforming_strings") == "off"
