"""Searches every row, key and stored value of a plan's stores for a planted text."""

import sqlite3
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import psycopg
import redis

from celeriac import Plan


def has(dump: bytes, mark: str) -> bool:
    """Also look for the three ways in which Base64 can encode a text."""
    encoded = [b64encode(mark[start:].encode())[:-4] for start in range(3)]
    return any(form in dump for form in (mark.encode(), *encoded))


def as_bytes(value: object) -> bytes:
    return bytes(value) if isinstance(value, bytes | memoryview) else repr(value).encode()


def rows_of(plan: Plan) -> Iterator[Any]:
    for path in plan.folder.rglob("*.db"):
        with closing(sqlite3.connect(path)) as database:
            for (table,) in database.execute(
                "SELECT name FROM sqlite_master WHERE type = 'table'"
            ).fetchall():
                yield from database.execute(f'SELECT * FROM "{table}"')
    yield [path.read_bytes() for path in (plan.folder / "large").rglob("*") if path.is_file()]
    url = plan.coordination
    if plan.state.startswith("postgres"):
        with psycopg.connect(plan.state.partition("?schema=")[0]) as connection:
            tables = "SELECT schemaname, tablename FROM pg_tables WHERE schemaname IN ('public', 'celeriac')"
            for schema, table in connection.execute(tables).fetchall():
                yield from connection.execute(f'SELECT * FROM {schema}."{table}"')
    if url.startswith("redis"):
        with redis.Redis.from_url(url) as server:
            read = {
                b"string": server.get,
                b"hash": server.hgetall,
                b"set": server.smembers,
                b"stream": server.xrange,
                b"list": lambda key: server.lrange(key, 0, -1),
                b"zset": lambda key: server.zrange(key, 0, -1),
                b"none": repr,
            }
            yield from ((key, read[server.type(key)](key)) for key in server.scan_iter())


def rows_with(plan: Plan, mark: str) -> list[Any]:
    return [row for row in rows_of(plan) if has(b"".join(map(as_bytes, row)), mark)]
