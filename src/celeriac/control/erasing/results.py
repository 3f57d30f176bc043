"""Lists the tasks that have a result."""

import re

from kombu.utils.encoding import bytes_to_str
lazy from celery import Celery

from celeriac.backends.base import ResultBackend
from celeriac.backends.sql import SqlBackend
from celeriac.backends.sql_tables import unexpired_condition
lazy from celeriac.backends.redis.backend import RedisBackend

_KEYS_PER_REQUEST = 5000


def list_result_ids(app: Celery) -> set[str] | None:
    """Return the id of every task with a stored result, or None if the app's backend cannot list them."""
    backend = app.backend
    if isinstance(backend, SqlBackend):
        return backend.call_with_retries(_list_rows, backend)
    if isinstance(backend, ResultBackend):  # Only this one needs the Redis client.
        return backend.call_with_retries(_list_keys, backend)
    return None if backend.persistent else set()


def _list_rows(backend: SqlBackend) -> set[str]:
    sql = backend.database.dialect
    query = f"SELECT r.task_id FROM {sql.prefix}results AS r WHERE r.ready AND {unexpired_condition(sql)}"  # noqa: S608
    with backend.database.autocommit_executor() as execute:
        return {task_id for (task_id,) in execute(query, {}).fetchall()}


def _list_keys(backend: RedisBackend) -> set[str]:
    prefix = bytes_to_str(backend.task_keyprefix)
    pattern = re.sub(r"[][*?\\]", r"\\\g<0>", prefix) + "*"
    keys = backend.client.scan_iter(match=pattern, count=_KEYS_PER_REQUEST)
    return {key.decode().removeprefix(prefix) for key in keys}
