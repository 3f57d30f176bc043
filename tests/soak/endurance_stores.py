"""Counts everything in a project's stores, and lets time pass for it."""

import os
import re
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psycopg
from redis import Redis

#: The columns from which a row's expiry is computed. A row whose column is missing here counts as a leak.
TIME_COLUMNS = {
    "expires_at",
    "expires",
    "lapses_at",
    "look_at",
    "at",
    "seen_at",
    "discarded_at",
    "used",
    "unused_since",
}
_SQLITE_COLUMNS = """
SELECT t.name, c.name, c.type FROM sqlite_master AS t, pragma_table_info(t.name) AS c
WHERE t.type = 'table' AND t.name NOT LIKE 'sqlite%'
"""
_POSTGRES_COLUMNS = """
SELECT table_schema || '.' || table_name, column_name, data_type
FROM information_schema.columns JOIN pg_stat_user_tables ON (schemaname, relname) = (table_schema, table_name)
"""
_SQLITE_BYTES = """
SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size
"""
_POSTGRES_BYTES = """
SELECT CASE WHEN relname LIKE 'celeriac%' THEN 'PostgreSQL' ELSE 'PostgreSQL records' END,
    sum(pg_total_relation_size(relid))::bigint
FROM pg_stat_user_tables GROUP BY 1
"""
_SHORTEN = """
local left = redis.call('TTL', KEYS[1])
if left > tonumber(ARGV[1]) and left <= tonumber(ARGV[2]) then redis.call('EXPIRE', KEYS[1], ARGV[1]) end
"""


class Stores:
    """The files in a project's state folder, and its server. Every table and key is found without being listed."""

    def __init__(self, state_folder: Path, url: str) -> None:
        self._folder, self._url = state_folder, url
        self._counted_samples = "true"

    def _databases(self) -> Iterator[tuple[Any, list[tuple[str, str, str]]]]:
        for path in self._folder.glob("*.db"):
            with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as db:
                yield db, db.execute(_SQLITE_COLUMNS).fetchall()
        if self._url.startswith("postgres"):
            with psycopg.connect(self._url, autocommit=True) as db:
                yield db, db.execute(_POSTGRES_COLUMNS).fetchall()

    def count(self) -> Counter[str]:
        """Return the number of rows, members or files of each kind."""
        counts = Counter(f"file {_kind_of(path.relative_to(self._folder))}" for path in self._paths())
        for db, columns in self._databases():
            for table in {table for table, _, _ in columns}:
                which = self._counted_samples if table.endswith("queue_depths") else "true"
                counts[f"table {table}"] += db.execute(
                    f"SELECT count(*) FROM {table} WHERE {which}"
                ).fetchone()[0]
        if self._url.startswith("redis"):
            with Redis.from_url(self._url) as client:
                sizes = {
                    "list": client.llen,
                    "hash": client.hlen,
                    "set": client.scard,
                    "zset": client.zcard,
                    "stream": client.xlen,
                    "string": bool,
                }
                for type_, size_of in sizes.items():
                    for key in client.scan_iter(count=5000, _type=type_):
                        kind = _kind_of(key.decode())
                        # The hash that describes one consumer is like one row.
                        counts[f"key {kind}"] += 1 if type_ == "hash" and "*" in kind else size_of(key)
        return +counts

    def _paths(self) -> list[Path]:
        return [
            Path(parent, name) for parent, folders, files in os.walk(self._folder) for name in folders + files
        ]

    def largest_file_mb(self) -> float:
        return max((path.stat().st_size for path in self._folder.glob("*.db")), default=0) / 2**20

    def bytes_used(self, *, compacts: bool = False) -> dict[str, int]:
        """Return the size of each SQLite database, of the other files, and of the server's data."""
        sizes = Counter({"files": 0})
        for path in self._paths():
            with suppress(FileNotFoundError):
                sizes["files"] += 0 if ".db" in path.name else path.stat().st_size
        for db, _ in self._databases():
            if isinstance(db, sqlite3.Connection):
                name = Path(db.execute("PRAGMA database_list").fetchone()[2]).name
                sizes[name] = db.execute(_SQLITE_BYTES).fetchone()[0]
            else:
                if compacts:
                    db.execute("VACUUM FULL")
                sizes.update(dict(db.execute(_POSTGRES_BYTES).fetchall()))
        if self._url.startswith("redis"):
            with Redis.from_url(self._url) as client:
                keys = client.scan_iter(count=5000)
                sizes["Redis"] = sum(client.memory_usage(key, samples=0) or 0 for key in keys)
        return dict(sizes)

    def count_recorded_successes(self) -> int:
        return sum(
            db.execute(f"SELECT count(*) FROM {table} WHERE state = 'succeeded'").fetchone()[0]
            for db, columns in self._databases()
            for table, column, _ in columns
            if column == "state" and table.rpartition(".")[2] == "runs"
        )

    def shorten_lifetimes(self, up_to_s: int, to_s: int) -> None:
        """Let whatever would expire within `up_to_s` expire within `to_s`. Anything that lasts longer is untouched."""
        now = time.time()
        for db, columns in self._databases():
            for table, column, type_ in columns:
                if column in ("expires", "expires_at", "lapses_at"):
                    form = "to_timestamp({})" if type_.startswith("timestamp") else "{}"
                    soon, late = form.format(now + to_s), form.format(now + up_to_s)
                    db.execute(
                        f"UPDATE {table} SET {column} = {soon} WHERE {column} BETWEEN {soon} AND {late}"
                    )
        if self._url.startswith("redis"):
            with Redis.from_url(self._url) as client:
                for key in client.scan_iter(count=5000):
                    client.eval(_SHORTEN, 1, key, to_s, up_to_s)

    def age(self, seconds: int) -> None:
        """Make everything older, while no process is running. Only Redis deletes anything by itself."""
        # The recorder goes on sampling the queues, and its new samples are not leftovers.
        self._counted_samples = f"at <= {time.time() - seconds}"
        for db, columns in self._databases():
            for table, column, type_ in columns:
                if column in TIME_COLUMNS:
                    amount = f"interval '{seconds} s'" if type_.startswith("timestamp") else seconds
                    db.execute(f"UPDATE {table} SET {column} = {column} - {amount}")
        for path in self._paths():
            os.utime(path, (path.stat().st_mtime - seconds,) * 2)
        if self._url.startswith("redis"):
            with Redis.from_url(self._url) as client:
                for key in client.scan_iter(count=5000):
                    if (left_s := client.ttl(key)) >= 0:
                        client.expire(key, left_s - seconds)
                    if key.startswith(b"celeriac:bindings:"):
                        for binding in client.zrange(key, 0, -1):
                            client.zincrby(key, -seconds, binding)


def _kind_of(name: object) -> str:
    return re.sub(r"[0-9a-f-]{8,}|\d+", "*", str(name))
