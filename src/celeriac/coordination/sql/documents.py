"""Versioned documents in SQL. One request reads or writes many of them."""

# ruff: noqa: S608 - the statements are composed of constants
from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import batched

from celeriac.coordination.protocol import (
    ABSENT,
    ANY_VERSION,
    ConditionalWrite,
    VersionedValue,
    random_document_version,
)
from celeriac.coordination.sql.transaction import Reply, Rows, Transaction

#: Each key is a parameter, and SQLite allows 32,766 parameters in a statement.
_KEYS_PER_READ = 4096

_UPSERT = """
INSERT INTO celeriac_documents (key, value, version, lapses_at) VALUES (:key, :value, :new_version, :now + :ttl_s)
ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = excluded.version, lapses_at = excluded.lapses_at
"""
_WRITES_WITHOUT_VERSION = {
    ABSENT: f"{_UPSERT} WHERE celeriac_documents.lapses_at <= :now RETURNING version",
    ANY_VERSION: f"{_UPSERT} RETURNING version",
}
_REPLACE_DOCUMENT = """
UPDATE celeriac_documents SET value = :value, version = :new_version, lapses_at = :now + :ttl_s
WHERE key = :key AND version = :version AND (lapses_at IS NULL OR lapses_at > :now) RETURNING version
"""


def read_documents(query: Callable[..., Rows], keys: Sequence[str]) -> list[VersionedValue | None]:
    """Return documents in the order of `keys`. `query` takes a statement and its values, and returns the rows."""
    rows = []
    for chunk in batched(keys, _KEYS_PER_READ):
        statement, values = _select_unexpired("key, value, version", chunk)
        rows += query(statement, **values)
    found = {key: VersionedValue(bytes(value), int(version)) for key, value, version in rows}
    return [found.get(key) for key in keys]


def write_documents(
    transaction: Transaction, changes: Sequence[ConditionalWrite], ttl: timedelta | None
) -> Callable[[], list[int]]:
    """Add conditional writes. The returned function gives the new version of each document, or `ABSENT`."""
    if len(changes) > 1:
        # To avoid deadlocks, every release locks the existing documents first, in the database's order of keys.
        statement, values = _select_unexpired("1", [change.key for change in changes])
        transaction.add(f"{statement} ORDER BY key FOR UPDATE", **values)
    ttl_s = None if ttl is None else ttl.total_seconds()
    replies: dict[int, Reply] = {}
    for index, change in sorted(enumerate(changes), key=lambda item: item[1].key):
        statement = _WRITES_WITHOUT_VERSION.get(change.version, _REPLACE_DOCUMENT)
        replies[index] = transaction.add(
            statement, **change._asdict(), new_version=random_document_version(), ttl_s=ttl_s
        )

    def read_versions() -> list[int]:
        written = {index: version for index, reply in replies.items() for (version,) in reply()}
        return [written.get(index, ABSENT) for index in range(len(changes))]

    return read_versions


def _select_unexpired(columns: str, keys: Sequence[str]) -> tuple[str, dict[str, str]]:
    # Each distinct statement stays cached, so keys are repeated up to a power of two.
    count = 2 ** (len(keys) - 1).bit_length()
    values = {f"key_{index}": keys[index % len(keys)] for index in range(count)}
    parameters = ", ".join(f":{name}" for name in values)
    condition = f"key IN ({parameters}) AND coalesce(lapses_at > :now, true)"
    return f"SELECT {columns} FROM celeriac_documents WHERE {condition}", values
