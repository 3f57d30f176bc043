"""Which schema has a store's tables if its PostgreSQL URL specifies none.

A new installation uses `celeriac`. Releases up to 0.4 used the connection's default schema, so a database that has
one store there keeps all of them there. Those releases may also create their tables after this one has created its
own. An empty marker table therefore records that `celeriac` was chosen, and the choice never changes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from celeriac.errors import PlanError
from celeriac.plan.postgres import DEFAULT_SCHEMA, PostgresUrl
from celeriac.stores.postgres import TableOwner

#: The advisory lock that is held while a schema or a marker is created ("CelS" in ASCII).
_SCHEMA_LOCK = 0x43656C53
#: Relations that show whose tables a schema has. For the records, that is an index, because the application may have
#: a table `letters` of its own.
_SIGNS: dict[TableOwner, frozenset[str]] = {
    "records": frozenset({"letters_newest"}),
    "store": frozenset({"celeriac_coordination", "celeriac_results_format"}),
}
_ALL_SIGNS = _SIGNS["records"] | _SIGNS["store"]
_MARKERS: dict[TableOwner, str] = {"records": "celeriac_records_marker", "store": "celeriac_stores_marker"}
_RELATIONS = "pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace"
_IN_DEFAULT_SCHEMA = f"nspname <> '{DEFAULT_SCHEMA}' AND (nspname = 'public' OR pg_table_is_visible(c.oid))"
_IS_CONFINED = f"""
NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = '{DEFAULT_SCHEMA}')
AND NOT has_database_privilege(current_database(), 'CREATE') AND has_schema_privilege(current_schema(), 'CREATE')
"""


@dataclass(frozen=True)
class SchemaSurvey:
    """What a database contains, as far as that decides the schema of a store.

    Attributes:
        markers: The markers in the schema `celeriac`.
        in_default_schema: The relations in the connection's default schema that matter.
        prefers_default: Whether the URL sets a `search_path`, or the user can create tables only in that schema.
    """

    markers: frozenset[str]
    in_default_schema: frozenset[str]
    prefers_default: bool

    def schema_of(self, owner: TableOwner) -> str | None:
        """Return the schema of an owner's tables, or None for the connection's default schema."""
        has_records = bool(self.in_default_schema & _SIGNS["records"])
        is_alembic_foreign = "alembic_version" in self.in_default_schema and not has_records
        if _MARKERS[owner] in self.markers or (owner == "records" and is_alembic_foreign):
            return DEFAULT_SCHEMA
        if self.prefers_default or self.in_default_schema & _ALL_SIGNS:
            return None
        return DEFAULT_SCHEMA

    def find_split(self, url: PostgresUrl) -> PlanError | None:
        """Return a warning if the default schema has a second set of tables, which this release does not read."""
        if not any(self.schema_of(owner) and self.in_default_schema & _SIGNS[owner] for owner in _SIGNS):
            return None
        return PlanError(
            "PLAN-363",
            "this release uses the schema celeriac, but an earlier one has created tables in the default schema.",
            at=url.at,
            fix="add ?schema=celeriac to this URL in every process; `celeriac move --coordination --from URL`, "
            "with ?schema=public in that URL, moves the other tables' blocked tasks and schedules",
            severity="warning",
        ).ending_with("The two releases do not share limits, results or dead letters.")


def survey_schemas(execute: Callable[[str], Any], url: PostgresUrl) -> SchemaSurvey:
    """Inspect a database through a connection that has its default `search_path`."""
    own = _select_relations(frozenset(_MARKERS.values()), f"nspname = '{DEFAULT_SCHEMA}'")
    default = _select_relations(_ALL_SIGNS | {"alembic_version"}, _IN_DEFAULT_SCHEMA)
    markers, relations, is_confined = execute(
        f"SELECT ARRAY({own}), ARRAY({default}), {_IS_CONFINED}"
    ).fetchone()
    has_search_path = "search_path" in url.options.get("options", "")
    return SchemaSurvey(frozenset(markers), frozenset(relations), bool(is_confined) or has_search_path)


def find_marker(url: PostgresUrl, owner: TableOwner, schema: str | None) -> str | None:
    """Return the marker that is needed for tables in `schema`, or None if that schema was not a choice."""
    if url.schema is None and schema == DEFAULT_SCHEMA:
        return _MARKERS[owner]
    return None


def marker_sql(owner: TableOwner) -> str:
    """Return the statement that creates a marker, unless an earlier release already has tables in the database."""
    return (
        f"DO $$ BEGIN\n    IF NOT EXISTS (\n        {_select_relations(_ALL_SIGNS, _IN_DEFAULT_SCHEMA)}\n    ) THEN\n"
        f"        {_create_marker_sql(_MARKERS[owner])};\n    END IF;\nEND $$;"
    )


def create_schema(execute: Callable[[str], Any], schema: str | None, marker: str | None = None) -> None:
    """Create a schema in the caller's transaction, unless it exists or is None.

    Args:
        execute: Runs a statement and returns its cursor.
        schema: A name that `celeriac.plan.postgres.parse_url` has validated.
        marker: What `find_marker` returned. It is created too.
    """
    # CREATE SCHEMA IF NOT EXISTS needs the CREATE privilege even if the schema exists, and fails in a race.
    query = f"SELECT 1 FROM pg_catalog.pg_namespace WHERE nspname = '{schema}'"  # noqa: S608
    if schema is None or (marker is None and execute(query).fetchone()):
        return
    execute(f"SELECT pg_advisory_xact_lock({_SCHEMA_LOCK})")
    if not execute(query).fetchone():
        execute(f'CREATE SCHEMA "{schema}"')
    if marker is not None:
        execute(_create_marker_sql(marker))


def _create_marker_sql(marker: str) -> str:
    return f"CREATE TABLE IF NOT EXISTS {DEFAULT_SCHEMA}.{marker} ()"


def _select_relations(names: frozenset[str], condition: str) -> str:
    listed = ", ".join(f"'{name}'" for name in sorted(names))
    return f"SELECT relname::text FROM {_RELATIONS} WHERE relname IN ({listed}) AND {condition}"  # noqa: S608
