"""A real Redis Cluster, with masters and replicas on free loopback ports."""

import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from faults.redis_faults import FaultyRedis
from servers.redis_server import free_port
from support.waiting import eventually

FORMS_WITHIN_S = 60.0
#: How long a master may be unresponsive before a replica takes over.
CLUSTERED = (
    "--cluster-enabled",
    "yes",
    "--cluster-node-timeout",
    "1500",
    "--cluster-replica-validity-factor",
    "0",
)
_prefixes = count()


@dataclass
class RedisCluster:
    """A running cluster. `nodes` lists the masters first."""

    nodes: list[FaultyRedis]
    folder: Path = field(default_factory=Path)

    @property
    def url(self) -> str:
        """A broker URL that lists the first two servers."""
        return f"redis+cluster://{self.hosts}"

    @property
    def hosts(self) -> str:
        return ";".join(f"127.0.0.1:{node.port}" for node in self.nodes[:2])

    def master_of(self, slot: int) -> FaultyRedis:
        """Return the current master of a slot, according to the first node that responds, or raise `LookupError`."""
        from redis import Redis
        from redis.exceptions import RedisError

        for node in self.nodes:
            try:
                with Redis(port=node.port, host="127.0.0.1", socket_timeout=1.0) as client:
                    said = client.execute_command("CLUSTER SLOTS")
            except RedisError, OSError:
                continue
            for first, last, (_, port, *_), *_ in said:
                if first <= slot <= last:
                    return next(each for each in self.nodes if each.port == port)
        raise LookupError(f"no server has slot {slot}")

    def move(self, slot: int, to: FaultyRedis) -> None:
        """Move a slot with its keys to another master, as `redis-cli --cluster reshard` does."""
        from redis import Redis
        from redis.exceptions import RedisError

        source = self.master_of(slot)
        with (
            Redis(port=source.port, host="127.0.0.1", decode_responses=True) as here,
            Redis(port=to.port, host="127.0.0.1", decode_responses=True) as there,
        ):
            mine, theirs = (client.execute_command("CLUSTER MYID") for client in (here, there))
            # If the target has not yet heard of the source's latest epoch, it does not take a higher one. A late
            # gossip message then returns the slot to the source, and the two redirect to each other forever.
            eventually(lambda: _current_epoch(there) >= _current_epoch(here), every=0.005)
            there.execute_command("CLUSTER SETSLOT", slot, "IMPORTING", mine)
            here.execute_command("CLUSTER SETSLOT", slot, "MIGRATING", theirs)
            while keys := here.execute_command("CLUSTER GETKEYSINSLOT", slot, 100):
                here.execute_command("MIGRATE", "127.0.0.1", to.port, "", 0, 5000, "KEYS", *keys)
            for client in (there, here):
                client.execute_command("CLUSTER SETSLOT", slot, "NODE", theirs)
        # Notify the other masters directly, because gossip would be slower than the next slot migration.
        for other in self.nodes:
            if other not in (source, to):
                with Redis(port=other.port, host="127.0.0.1") as client, suppress(RedisError):
                    client.execute_command("CLUSTER SETSLOT", slot, "NODE", theirs)

    def is_whole(self) -> bool:
        """Return whether all nodes respond and know each other, and all replicas are in sync."""
        from redis import Redis
        from redis.exceptions import RedisError

        try:
            for node in self.nodes:
                with Redis(
                    port=node.port, host="127.0.0.1", socket_timeout=1.0, decode_responses=True
                ) as client:
                    if not _is_cluster_ready(client, len(self.nodes)):
                        return False
                    role = client.info("replication")
                    if role["role"] == "slave" and role["master_link_status"] != "up":
                        return False
        except RedisError, OSError:
            return False
        return True

    def space(self) -> str:
        """Return a URL with an unused key prefix."""
        return f"{self.url}/test-{next(_prefixes)}"


@contextmanager
def running_cluster(
    folder: Path, masters: int = 3, replicas: int = 0, options: Sequence[str] = ()
) -> Iterator[RedisCluster]:
    """Run a cluster until the block ends. `options` are passed to each server.

    Raises:
        TimeoutError: If the cluster does not form.
    """
    with ExitStack() as stack:
        nodes: list[FaultyRedis] = []
        for number in range(masters * (1 + replicas)):
            home = folder / str(number)
            home.mkdir(parents=True)
            nodes.append(FaultyRedis(home, *CLUSTERED, *options, port=_free_port()))
            stack.callback(nodes[-1].kill)
        form_cluster(nodes, masters)
        cluster, give_up_at = RedisCluster(nodes, folder), time.monotonic() + FORMS_WITHIN_S
        while not cluster.is_whole():
            _pause(give_up_at)
        yield cluster


def form_cluster(nodes: Sequence[FaultyRedis], masters: int) -> None:
    """Join servers into a cluster. The first ones become masters, and the others their replicas in turn."""
    from redis import Redis
    from redis.exceptions import ResponseError

    clients = [Redis(port=node.port, host="127.0.0.1", decode_responses=True) for node in nodes]
    give_up_at = time.monotonic() + FORMS_WITHIN_S
    try:
        for number, client in enumerate(clients[:masters]):
            first, last = 16384 * number // masters, 16384 * (number + 1) // masters - 1
            client.execute_command("CLUSTER ADDSLOTSRANGE" if _has_slot_ranges(client) else "CLUSTER ADDSLOTS", *(
                (first, last) if _has_slot_ranges(client) else range(first, last + 1)
            ))  # fmt: skip
            client.execute_command("CLUSTER SET-CONFIG-EPOCH", number + 1)
        for client in clients[1:]:
            client.execute_command("CLUSTER MEET", "127.0.0.1", nodes[0].port)
        ids = [client.execute_command("CLUSTER MYID") for client in clients]
        for number, client in enumerate(clients[masters:]):
            while True:
                try:
                    client.execute_command("CLUSTER REPLICATE", ids[number % masters])
                except ResponseError:  # The replica does not know that master yet.
                    _pause(give_up_at)
                else:
                    break
        for client in clients:
            while not _is_cluster_ready(client, len(nodes)):
                _pause(give_up_at)
    finally:
        for client in clients:
            client.close()


def _free_port() -> int:
    """Return a free port whose cluster bus port, 10,000 higher, is also free."""
    while True:
        port = free_port()
        with socket.socket() as beside:
            try:
                beside.bind(("127.0.0.1", port + 10_000))
            except OSError, OverflowError:
                continue
            return port


def _has_slot_ranges(client: object) -> bool:
    version = client.info("server")["redis_version"]  # type: ignore[attr-defined]
    return int(version.split(".")[0]) >= 7


def _cluster_info(client) -> dict:
    reply = client.execute_command("CLUSTER INFO")
    return (
        reply
        if isinstance(reply, dict)
        else dict(line.split(":") for line in reply.splitlines() if ":" in line)
    )


def _current_epoch(client) -> int:
    return int(_cluster_info(client)["cluster_current_epoch"])


def _is_cluster_ready(client: object, nodes: int) -> bool:
    info = _cluster_info(client)
    return info["cluster_state"] == "ok" and int(info["cluster_known_nodes"]) == nodes


def _pause(give_up_at: float) -> None:
    if time.monotonic() > give_up_at:
        raise TimeoutError("the cluster does not form")
    time.sleep(0.05)
