"""The memory, persistence and clock of a Redis server."""

from __future__ import annotations

import time

from celeriac.errors import BrokerError
from celeriac.stores.scripts import LuaScript
from celeriac.transports.readings import ServerState
from celeriac.transports.redis.client import Client

#: A script, because a cluster routes it by its key.
_TIME = LuaScript("return redis.call('TIME')")


def read_server_time(server: Client, key: str) -> float:
    """Return the time of the server that stores a key, in seconds since the epoch."""
    seconds, microseconds = server.run_script(_TIME, [key], ())
    return int(seconds) + int(microseconds) / 1e6


def read_server_state(server: Client) -> ServerState:
    """Query a server's state.

    Raises:
        BrokerError: If the server is unavailable or rejects the commands.
    """
    requested_at = time.time()
    seconds, microseconds = server.run_command("TIME")
    answered_at = time.time()
    info: dict[str, str] = {}
    for section in ("server", "memory", "persistence", "stats", "replication"):
        info |= dict(
            line.split(":", 1)
            for line in server.run_command("INFO", section).decode().splitlines()
            if ":" in line
        )
    return ServerState(
        version=info.get("redis_version", ""),
        used_bytes=int(info.get("used_memory", 0)),
        max_bytes=int(info.get("maxmemory", 0)),
        policy=info.get("maxmemory_policy", ""),
        evicted=int(info.get("evicted_keys", 0)),
        appends=info.get("aof_enabled") == "1",
        saves=_read_setting(server, "save"),
        save_failed=info.get("rdb_last_bgsave_status") == "err",
        append_failed=info.get("aof_last_write_status") == "err",
        ahead_s=int(seconds) + int(microseconds) / 1e6 - (requested_at + answered_at) / 2,
        unsure_s=(answered_at - requested_at) / 2,
        is_read_only=info.get("slave_read_only") == "1",
        missing_replicas=_count_missing_replicas(server, info),
    )


def _count_missing_replicas(server: Client, info: dict[str, str]) -> int:
    # The field exists only while at least one replica is required.
    if "min_slaves_good_slaves" not in info:
        return 0
    required = int(_read_setting(server, "min-replicas-to-write") or 1)
    return max(required - int(info["min_slaves_good_slaves"]), 0)


def _read_setting(server: Client, name: str) -> str | None:
    try:
        reply = server.run_command("CONFIG", "GET", name)
    except BrokerError:
        # CONFIG is disabled or not permitted.
        return None
    return reply[1].decode() if len(reply) > 1 else None
