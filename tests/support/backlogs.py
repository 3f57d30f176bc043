"""Long backlogs, which the broker's server makes by copying one message."""

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from typing import Any
from uuid import uuid4

import psycopg
from redis import Redis

from celeriac import send_many
from celeriac.coordination.permits import UNLIMITED, ConcurrencyPermitRequest
from celeriac.flow import get_flow_control
from celeriac.plan.postgres import parse_broker_url
from celeriac.transports.redis.keys import KeyNames
from support.waiting import eventually

_REDIS = """
local delayed = ARGV[4] == '1' and redis.call('ZRANGE', KEYS[2], -1, -1, 'WITHSCORES')
local message = delayed and delayed[1] or redis.call('LINDEX', KEYS[1], 0)
local pieces = {}
for piece in string.gmatch(string.gsub(message, ARGV[1] .. '%d+', '\\n'), '[^\\n]+') do pieces[#pieces + 1] = piece end
for n = tonumber(ARGV[2]), tonumber(ARGV[3]) do
  local copy = table.concat(pieces, ARGV[1] .. n)
  if delayed then redis.call('ZADD', KEYS[2], delayed[2], copy) else redis.call('LPUSH', KEYS[1], copy) end
end
"""
_SQLITE = """
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < :last),
original AS MATERIALIZED (SELECT * FROM messages ORDER BY id DESC LIMIT 1)
INSERT INTO messages (queue, priority, due, sent, task_id, task, envelope, body)
SELECT queue, priority, due, sent, :prefix || n, task, CAST(replace(envelope, task_id, :prefix || n) AS BLOB), body
FROM original, numbers
"""
_POSTGRES = """
WITH original AS MATERIALIZED (
    SELECT * FROM celeriac_messages JOIN celeriac_payloads USING (id) ORDER BY id DESC LIMIT 1
), copies AS (
    INSERT INTO celeriac_messages (queue, priority, lane, due, size, task_id, task, deferred_by)
    SELECT queue, priority, lane, due, size, %(prefix)s::text || n, task, deferred_by
    FROM original, generate_series(1, %(last)s::integer) AS n RETURNING id, task_id
)
INSERT INTO celeriac_payloads
SELECT c.id, is_text, convert_to(replace(convert_from(envelope, 'UTF8'), o.task_id, c.task_id), 'UTF8'), body
FROM copies AS c, original AS o
"""


def add_backlog(app: Any, count: int, queue: str = "default", **options: Any) -> str:
    """Add at least two calls of shop.import_row. Their ids are the returned prefix and a number from 0.

    Delayed calls must be due after those that the queue already has.
    """
    plan, prefix = app.celeriac.plan, uuid4().hex[:29] + "x"
    options = {"args": [{"sku": 1}], "ignore_result": True, **options}
    app.send_task("shop.import_row", task_id=f"{prefix}0", queue=queue, **options)
    values = {"prefix": prefix, "last": count - 1}
    if plan.broker.startswith("redis"):
        keys = KeyNames().ready_list_key(queue, options.get("priority", 0)), KeyNames().delayed_set_key(queue)
        with Redis.from_url(plan.broker, socket_timeout=120) as client:
            for start in range(1, count, 10_000):
                client.eval(
                    _REDIS, 2, *keys, prefix, start, min(start + 9999, count - 1), int("countdown" in options)
                )
    elif plan.broker.startswith("postgres"):
        with psycopg.connect(plan.broker.partition("?")[0]) as connection:
            connection.execute(
                "SELECT set_config('search_path', %s, true)", [parse_broker_url(plan.broker).schema]
            )
            connection.execute(_POSTGRES, values)
    else:
        with closing(sqlite3.connect(plan.folder / plan.broker.removeprefix("sqlite:///"))) as db, db:
            db.execute(_SQLITE, values)
    return prefix


def add_overdue_keys(task: Any, keys: Sequence[str], calls: int = 2) -> None:
    """Send calls of an ordered task for each key, and make the first call of each overdue."""
    send_many(task.s(key) for key in keys for _ in range(calls))
    context = get_flow_control(task.app).context
    limits = context.permits.active_limit_names(context.names.permit_queue_name("task", ""), UNLIMITED)
    turns = [
        ConcurrencyPermitRequest(limit, 1, holder.ticket, 0)
        for limit, holders in context.permits.read_holders(limits).items()
        for holder in holders
    ]
    context.permits.reserve_permits(turns, timedelta(milliseconds=1))
    eventually(lambda: context.permits.read_holders(limits[-1:])[limits[-1]][0].is_overdue)
