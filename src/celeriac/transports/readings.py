"""What drivers report about their servers. `Driver.readings` names the functions that return these."""

from typing import NamedTuple

import msgspec

_NEARLY_FULL = 0.9
#: Smaller shares of a server's memory are not worth mentioning.
_NOTABLE_SHARE = 0.02
_MAX_LISTED_SHARES = 5
TASK_RESULTS = "task results"


class MemoryShare(msgspec.Struct, frozen=True):
    """The estimated memory that one kind of data uses. `is_foreign` marks another application's data."""

    kind: str
    size_bytes: int
    is_foreign: bool = False


class ServerState(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a Redis server's state.

    Attributes:
        max_bytes: Its `maxmemory`, or 0 if there is no limit.
        policy: Its `maxmemory-policy`.
        evicted: The number of keys evicted since it started.
        appends: Whether it writes an append-only file.
        saves: Its snapshot rules: "" if there are none, and None if they cannot be read.
        save_failed: Whether the last snapshot failed.
        append_failed: Whether the last write to the append-only file failed.
        ahead_s: How far its clock is ahead of this host's.
        unsure_s: The uncertainty of `ahead_s`.
        contents: What uses its memory, largest first. It is measured only if the server is nearly full.
        is_read_only: Whether it is a replica that refuses writes.
        missing_replicas: How many more replicas `min-replicas-to-write` requires.
        max_clients: Its `maxclients`, or 0 if that cannot be read.
        refused_clients: The number of connections that it has refused at that limit since it started.
    """

    version: str
    used_bytes: int
    max_bytes: int
    policy: str
    evicted: int
    appends: bool
    saves: str | None
    save_failed: bool
    append_failed: bool
    ahead_s: float
    unsure_s: float
    contents: tuple[MemoryShare, ...] = ()
    is_read_only: bool = False
    missing_replicas: int = 0
    clients: int = 0
    max_clients: int = 0
    refused_clients: int = 0

    @property
    def is_nearly_full(self) -> bool:
        """Whether the server is using at least 90% of its memory limit."""
        return bool(self.max_bytes) and self.used_bytes >= _NEARLY_FULL * self.max_bytes

    def describe_contents(self) -> str:
        """List what fills the server, or return an empty string if that is unknown."""
        return ", ".join(
            f"about {share.size_bytes / 2**20:,.1f} MiB of {share.kind}"
            for share in self.contents[:_MAX_LISTED_SHARES]
            if share.size_bytes >= _NOTABLE_SHARE * self.used_bytes
        )

    def describe_memory(self) -> str:
        """Describe the memory use of a server that has a limit, without a final period."""
        percent, contents = 100 * self.used_bytes // self.max_bytes, self.describe_contents()
        usage = f"Redis is using {self.used_bytes / 2**20:,.1f} MiB, {percent}% of its memory limit"
        return f"{usage}: {contents}" if contents else usage


class Blockage(NamedTuple):
    """The share of some seconds in which a server answered nobody, and the slow command that it ran, if any."""

    share: float
    watched_s: float
    command: str


class ClusterNode(NamedTuple):
    """A node of a Redis Cluster. `master_id` is set only for a replica."""

    id: str
    address: str
    master_id: str | None
    has_slots: bool
    has_failed: bool


class VacuumBlocker(msgspec.Struct, frozen=True, kw_only=True):
    """A transaction or a replica for which the server must keep deleted rows.

    Attributes:
        kind: "backend", "replica", "slot" or "prepared".
        name: The application of a backend or a replica, the name of a slot, or the id of a prepared transaction.
        age_s: The age of the transaction, or None if this user may not see it.
        transactions: How many transactions have written since.
    """

    kind: str
    pid: int | None
    name: str
    user: str | None
    state: str | None
    age_s: float | None
    transactions: int


class PostgresState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a PostgreSQL server, as the broker's user sees it.

    Attributes:
        max_connections: The connections that users other than superusers can open.
        own_limit: The connection limit of the user or the database, whichever is lower, or None.
        connections: The client connections that are open.
        own_connections: Those that Celeriac has opened to this database.
        forbidden_tables: The tables of the schema on which the user lacks a privilege.
        blockers: What holds back vacuum, oldest first.
        consuming_plans: The names of the plans whose processes are consuming from the schema.
    """

    user: str
    database: str
    schema: str
    is_pooled: bool
    is_standby: bool
    is_read_only: bool
    synchronous_commit: str
    has_autovacuum: bool
    max_connections: int
    own_limit: int | None
    connections: int
    own_connections: int
    has_schema: bool
    has_tables: bool
    may_create: bool
    may_use_schema: bool
    forbidden_tables: list[str]
    blockers: list[VacuumBlocker]
    consuming_plans: list[str]


class RabbitMQAlarm(msgspec.Struct, frozen=True, kw_only=True):
    """A RabbitMQ resource alarm, during which a node blocks publishers.

    Attributes:
        kind: "memory" or "disk".
        used: The bytes in use for a memory alarm, or the free bytes for a disk alarm.
        limit: The alarm's threshold in bytes.
    """

    node: str
    kind: str
    used: int
    limit: int


class HarmfulPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """A key of a RabbitMQ policy that discards or delays the messages of `queues`.

    Attributes:
        policy: The policy's kind and name, as in "operator policy limits".
        effect: What RabbitMQ does because of the key, as a phrase that starts with a verb.
    """

    policy: str
    key: str
    value: int | str
    effect: str
    fix: str
    loses_tasks: bool
    queues: tuple[str, ...]
