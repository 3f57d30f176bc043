"""Counts of the dead letters that triggers maintain, so that reading them does not depend on their number.

The triggers also count what a process of an earlier release writes. Until a writer has installed them, readers count
the letters themselves.
"""

# ruff: noqa: S608 - the statements are built from constants
from collections.abc import Iterator

from sqlalchemy import BigInteger, Column, Connection, MetaData, String, Table, TextClause, text

#: Unresolved letters are also counted by the period in which they failed.
PERIOD_S = 300
#: The `period` of the rows that count the letters of all times.
ALL_TIMES = -1

#: A group can have several rows, which must be added up. A missing fault or task is an empty string.
letter_totals = Table(
    "letter_totals",
    MetaData(),
    Column("period", BigInteger, nullable=False),
    *(Column(name, String, nullable=False) for name in ("fault", "state", "reason", "task", "queue")),
    Column("letters", BigInteger, nullable=False),
)

_KEY = "period, fault, state, reason, task, queue"
_COUNTED_COLUMNS = ("died_at", "fault", "state", "reason", "task", "queue")
#: The sign with which each version of a row counts, for each kind of change.
_CHANGES = {"INSERT": {"new": 1}, "DELETE": {"old": -1}, "UPDATE": {"old": -1, "new": 1}}
_IS_INSTALLED = {
    "sqlite": "SELECT 1 FROM sqlite_master WHERE name = 'letter_totals_insert'",
    "postgresql": "SELECT has_table_privilege(to_regclass('letter_totals'), 'SELECT') FROM pg_trigger"
    " WHERE tgrelid = to_regclass('letters') AND tgname = 'letter_totals_insert'",
}


def has_totals(connection: Connection) -> bool:
    """Return whether the totals are maintained, and this user may read them."""
    return bool(connection.exec_driver_sql(_IS_INSTALLED[connection.dialect.name]).scalar())


def may_be_in_chord(dialect: str) -> TextClause:
    """Return the condition of the index of letters that may belong to a chord's header."""
    # If a part is a chain, only its last step belongs to the group. The earlier steps name the group in their body.
    place = (
        """instr(body, '"group_id"')"""
        if dialect == "sqlite"
        else """position('"group_id"'::bytea IN body)"""
    )
    return text(f"state = 'waiting' AND (group_id IS NOT NULL OR {place} > 0)")


def install_totals(connection: Connection) -> None:
    """Create the triggers and count the existing letters, in the caller's transaction."""
    letter_totals.create(connection, checkfirst=True)
    for statement in installation_statements(connection.dialect.name):
        connection.exec_driver_sql(statement)


def installation_statements(dialect: str) -> Iterator[str]:
    """Yield the statements that start to maintain an existing table of totals."""
    # The triggers come first, because creating one locks out other writers.
    yield from _sqlite_triggers() if dialect == "sqlite" else _postgres_triggers()
    in_chord = may_be_in_chord(dialect)
    yield f"CREATE INDEX IF NOT EXISTS letters_in_chords ON letters (state, died_at, id) WHERE {in_chord}"
    yield "DELETE FROM letter_totals"
    yield _insert_sums(_select_changes(dialect, "letters", 1))


def _select_changes(dialect: str, rows: str, sign: int) -> str:
    period = (
        f"max(CAST(died_at / {PERIOD_S} AS INTEGER), 0)"
        if dialect == "sqlite"
        else f"floor(least(greatest(died_at, 0), 1e15) / {PERIOD_S})::bigint"
    )
    group = (
        f"coalesce(fault, '') AS fault, state, reason, coalesce(task, '') AS task, queue, {sign} AS letters"
    )
    return (
        f"SELECT {ALL_TIMES} AS period, {group} FROM {rows}"
        f" UNION ALL SELECT {period}, {group} FROM {rows} WHERE state IN ('waiting', 'replaying')"
    )


def _insert_sums(changes: str) -> str:
    return (
        f"INSERT INTO letter_totals SELECT {_KEY}, sum(letters) FROM ({changes}) AS summed"
        f" GROUP BY {_KEY} HAVING sum(letters) <> 0"
    )


def _sqlite_triggers() -> Iterator[str]:
    yield f"CREATE UNIQUE INDEX IF NOT EXISTS letter_totals_key ON letter_totals ({_KEY})"
    yield "CREATE INDEX IF NOT EXISTS letter_totals_empty ON letter_totals (letters) WHERE letters = 0"
    for event, signs in _CHANGES.items():
        changes = " UNION ALL ".join(
            _select_changes(
                "sqlite",
                f"(SELECT {', '.join(f'{row}.{name} AS {name}' for name in _COUNTED_COLUMNS)})",
                sign,
            )
            for row, sign in signs.items()
        )
        yield f"""CREATE TRIGGER letter_totals_{event.lower()} AFTER {event} ON letters BEGIN
            INSERT INTO letter_totals {changes} ON CONFLICT ({_KEY}) DO UPDATE SET letters = letters + excluded.letters;
            DELETE FROM letter_totals WHERE letters = 0;
        END"""


def _postgres_triggers() -> Iterator[str]:
    yield "CREATE INDEX IF NOT EXISTS letter_totals_key ON letter_totals (period, fault)"
    for event, signs in _CHANGES.items():
        changes = " UNION ALL ".join(
            _select_changes("postgresql", f"{row}_rows", sign) for row, sign in signs.items()
        )
        # A writer adds a row instead of waiting for a locked one, so the totals cannot cause a deadlock.
        statement = f"""WITH changes AS ({changes}), merged AS (
            DELETE FROM letter_totals WHERE ctid = ANY(ARRAY(
                SELECT ctid FROM letter_totals WHERE (period, fault) IN (SELECT period, fault FROM changes)
                FOR UPDATE SKIP LOCKED
            )) RETURNING *
        ) {_insert_sums("TABLE changes UNION ALL TABLE merged")}"""
        tables = " ".join(f"{row} TABLE AS {row}_rows" for row in signs)
        yield from _postgres_trigger(event, statement, f"REFERENCING {tables}")
    yield from _postgres_trigger("TRUNCATE", "DELETE FROM letter_totals")


def _postgres_trigger(event: str, statement: str, referencing: str = "") -> Iterator[str]:
    name = f"letter_totals_{event.lower()}"
    # It runs as its owner, because other users were granted access before the totals existed.
    yield f"""CREATE OR REPLACE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        SET search_path = pg_catalog, pg_temp AS $$ BEGIN
            PERFORM set_config('search_path', quote_ident(TG_TABLE_SCHEMA) || ', pg_temp', true);
            {statement};
            RETURN NULL;
        END $$"""
    yield f"REVOKE ALL ON FUNCTION {name}() FROM PUBLIC"
    yield f"CREATE TRIGGER {name} AFTER {event} ON letters {referencing} EXECUTE FUNCTION {name}()"
