"""Creates empty SQLite records from a copy of their schema, because the migrations take longer than most tests."""

from sqlalchemy import Connection

from celeriac.records.database import _run_alembic_upgrade

_DEFINITIONS = (
    "SELECT sql FROM sqlite_master WHERE sql IS NOT NULL AND name NOT LIKE 'sqlite%' ORDER BY rowid"
)
#: The statements that repeat what the migrations did to the first empty database of this process.
_statements: list[str] = []


def migrate_or_copy_schema(connection: Connection) -> None:
    """Stand in for `_run_alembic_upgrade`. PostgreSQL and databases with any table get the real migrations."""
    execute = connection.exec_driver_sql
    is_empty = connection.dialect.name == "sqlite" and not execute(_DEFINITIONS).all()
    if is_empty and _statements:
        for statement in _statements:
            execute(statement)
        return
    _run_alembic_upgrade(connection)
    if is_empty:
        driver = connection.connection.driver_connection
        rows = [line for line in driver.iterdump() if line.startswith("INSERT")]
        _statements[:] = [*execute(_DEFINITIONS).scalars(), *rows]
