"""The memory, persistence, clock and latency of a Redis server."""

import re
import time

from celeriac.connections.scripts import LuaScript
from celeriac.errors import BrokerError
from celeriac.transports.readings import Blockage, ServerState
from celeriac.transports.redis.client import Client

#: A script, because a cluster routes it by its key.
_TIME = LuaScript("return redis.call('TIME')")
_COMMAND_STATS = re.compile(r"cmdstat_(\S+):calls=(\d+),usec=(\d+)")
#: A reply that takes this long has waited for the server, even on a busy host. The server times its commands exactly.
_SLOW_REPLY_S, _SLOW_COMMAND_S = 0.5, 0.01
#: A server that seems blocked is watched for longer, because one pause, as for a fork, is no lasting problem.
_CONFIRM_S, _PROBE_EVERY_S = 7.0, 0.05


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
    for section in ("server", "clients", "memory", "persistence", "stats", "replication"):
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
        clients=int(info.get("connected_clients", 0)),
        max_clients=int(info.get("maxclients") or _read_setting(server, "maxclients") or 0),
        refused_clients=int(info.get("rejected_connections", 0)),
    )


def find_blockage(server: Client, watch_s: float, connect_s: float) -> Blockage | None:
    """Watch a server, and return how much of the time it is blocked, if that is repeatedly and at least half.

    Args:
        connect_s: How long connecting has just taken. That may have used up one blocked period.

    Raises:
        BrokerError: If the server is unavailable or rejects the command.
    """
    began, replies_s, first = time.monotonic() - connect_s, [connect_s], None
    while True:
        asked_at = time.monotonic()
        stats = _COMMAND_STATS.findall(server.run_command("INFO", "commandstats").decode())
        replies_s.append(time.monotonic() - asked_at)
        latest = {name: (int(calls), int(microseconds) / 1e6) for name, calls, microseconds in stats}
        first = first or latest
        command_s, calls, command = _find_slow_command(first, latest)
        slow_s, watched_s = [each for each in replies_s if each >= _SLOW_REPLY_S], time.monotonic() - began
        share = max(sum(slow_s), command_s) / watched_s
        if watched_s >= (_CONFIRM_S if share >= 0.25 else connect_s + watch_s):
            break
        time.sleep(_PROBE_EVERY_S)
    if share < 0.5 or max(len(slow_s), calls) < 2:
        return None
    return Blockage(share, watched_s, command if command_s >= watched_s / 4 else "")


def _find_slow_command(
    before: dict[str, tuple[int, float]], after: dict[str, tuple[int, float]]
) -> tuple[float, int, str]:
    """Return the seconds, the calls and the name of the slow command that has taken the most time in between."""
    slow = [(0.0, 0, "")]
    for name, (calls, seconds) in after.items():
        earlier_calls, earlier_s = before.get(name, (0, 0.0))
        if seconds - earlier_s > _SLOW_COMMAND_S * max(calls - earlier_calls, 1):
            slow.append((seconds - earlier_s, calls - earlier_calls, name.replace("|", " ").upper()))
    return max(slow)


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
