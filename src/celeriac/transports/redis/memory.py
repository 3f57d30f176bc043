"""Estimates what fills a Redis server, from the sizes of the queues and a sample of the other keys."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import batched

from celeriac.connections.scripts import read_script
from celeriac.coordination.redis.permit_scripts import SHARED_KEYS
from celeriac.transports.readings import TASK_RESULTS, MemoryShare
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.reading import SCRIPTS_FOLDER

_MEASURE_KEYS = read_script(SCRIPTS_FOLDER / "measure_keys.lua")
_SAMPLE_SIZE = 1000
_MAX_DATABASES = 16
#: The first of these texts that a key contains decides its kind.
_KINDS = {
    b"celery-task-meta-": TASK_RESULTS,
    b"celeriac:run:": TASK_RESULTS,
    b"celery-taskset-meta-": "groups and chords",
    b"celeriac:chord": "groups and chords",
    b"{celeriac}:permits": "blocked tasks",
    b"}:held:": "tasks that workers are holding",
    b"celeriac:once:": "idempotency keys",
    b"}:once:": "idempotency keys",
    b"{celeriac}:": "flow control and checkpoints",
    b"celeriac:": "other keys of Celeriac",
}


def measure_contents(server: Client, labels: Mapping[str, str], used_bytes: int) -> tuple[MemoryShare, ...]:
    """Return what uses one server's memory, largest first, or nothing if the server does not measure keys.

    Args:
        server: The client of one master.
        labels: The description of each key that is measured individually.
        used_bytes: The memory that the server is using.
    """
    sizes: Counter[str] = Counter()
    names = list(labels)
    for chunk in batched(names, _SAMPLE_SIZE):
        for key, size in _measure(server, "", *chunk)[1]:
            sizes[labels[key.decode()]] += size
    # Results are often in another database of the same server.
    databases = re.findall(r"^db(\d+):", server.run_command("INFO", "keyspace").decode(), re.MULTILINE)
    foreign = {database: f"other keys in database {database}" for database in databases[:_MAX_DATABASES]}
    for database, foreign_kind in foreign.items():
        for kind, size in _sample_database(server, database, labels):
            sizes[kind or foreign_kind] += size
    if sizes:
        sizes["overhead and keys outside the sample"] = used_bytes - sizes.total()
    shares = (+sizes).most_common()
    return tuple(MemoryShare(kind, min(size, used_bytes), kind in foreign.values()) for kind, size in shares)


def label_permit_keys(server: Client, prefix: str) -> dict[str, str]:
    """Describe the indexes of blocked tasks, and the keys of the limits that a sample of those tasks waits for."""
    start = f"{prefix}{{celeriac}}:permits"
    limits = set(server.run_command("HRANDFIELD", f"{start}:places", 200, "WITHVALUES")[1::2])
    own = [f"{kind}:{limit.decode()}" for limit in limits for kind in ("messages", "waiting")]
    return {f"{start}:{name}": "blocked tasks" for name in (*SHARED_KEYS, *own)}


def _sample_database(server: Client, database: str, labels: Mapping[str, str]) -> Iterator[tuple[str, int]]:
    total, sample = _measure(server, database)
    others = [(key, size) for key, size in sample if key.decode(errors="replace") not in labels]
    sampled_bytes = sum(size for _, size in others)
    for key, size in others:
        # A key that dominates the sample is an exception, and does not stand for others.
        weight = 1 if size > sampled_bytes / 4 else total / len(sample)
        kind = next((kind for text, kind in _KINDS.items() if text in key), "")
        yield kind, round(size * weight)


def _measure(server: Client, database: str, *keys: str) -> tuple[int, list[tuple[bytes, int]]]:
    total, sizes = server.run_command("EVAL", _MEASURE_KEYS.text, 0, database, _SAMPLE_SIZE, *keys)
    return total, sizes
