"""Tasks on a Redis Cluster while masters fail and hash slots migrate."""

import os
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from kombu import Connection, Queue
from redis import Redis
from redis.crc import key_slot

from celeriac.errors import BrokerUnavailable
from celeriac.transports.location import to_kombu_url_and_transport
from faults.kills import keys, lines
from servers.redis_cluster import RedisCluster, running_cluster
from support.project import Project
from support.waiting import eventually

#: on all three masters
QUEUES = [Queue(name, routing_key=name) for name in ("red", "blue", "green", "black", "white", "grey")]
PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
[queues.red]
[queues.blue]
[queues.green]
[pools.web]
queues = ["red", "blue", "green"]
executor = "{executor}"
concurrency = 2
[tasks."shop.paced"]
rate = "10/s"
[tasks."shop.fail"]
queue = "blue"
[tasks."shop.total"]
queue = "green"
[records]
"""
TASKS = """\
from celery import shared_task

@shared_task(name="shop.add")
def add(x, y):
    return x + y

@shared_task(name="shop.total")
def total(parts):
    return sum(parts)

@shared_task(name="shop.paced")
def paced(n):
    return n

@shared_task(name="shop.fail")
def fail():
    raise ValueError("broken")
"""
CALLER = """\
import time
from celery import chord
from celeriac import create_app, send_many
create_app()
from shop_tasks import add, paced, total
print(chord([add.s(n, n).set(queue=("red", "blue", "green")[n % 3]) for n in range(30)])(total.s()).get(timeout=60))
sent = send_many([add.s(n, 1).set(queue=("red", "blue", "green")[n % 3]) for n in range(300)])
print(sum(each.get(timeout=60) for each in sent))
print(add.apply_async((1, 2), countdown=1).get(timeout=60))
began = time.monotonic()
print(sum(each.get(timeout=60) for each in [paced.delay(n) for n in range(15)]), time.monotonic() - began > 0.4)
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RedisCluster]:
    """Three masters. They have no replicas, so that a stalled master cannot cause a failover."""
    with running_cluster(tmp_path / "cluster") as running:
        yield running


def connect(cluster: RedisCluster, **options: Any) -> Connection:
    url, transport = to_kombu_url_and_transport(cluster.url) or ("", "")
    return Connection(url, transport=transport, transport_options=options)


@pytest.mark.parametrize("executor", ["processes", "threads"])
@pytest.mark.full
def test_a_plan_runs_on_a_cluster_as_on_one_server(
    executor: str, redis_cluster: RedisCluster, project: Callable[..., Project]
) -> None:
    shop = project(plan=PLAN.format(broker=redis_cluster.space(), executor=executor), tasks=TASKS)
    up = shop.start_celeriac("up")
    up.wait_for_log("ready:")
    said = shop.run(sys.executable, "-c", CALLER, within=120)
    assert said.stdout.split() == ["870", "45150", "3", "105", "True"], said.stderr
    failed = shop.celeriac("send", "shop.fail").stdout.strip()
    eventually(lambda: failed in shop.celeriac("dead", "list", "--json").stdout)
    up.signal(signal.SIGTERM)
    assert up.wait(within=60) == 0


def test_sender_recovers_after_a_slot_had_no_master(tmp_path: Path) -> None:
    """During a failover, a node can forget the old master before it learns of the new one."""
    slot = key_slot(b"red")
    with (
        running_cluster(tmp_path / "cluster", masters=1) as one,
        Redis(port=one.nodes[0].port) as client,
        connect(one) as sender,
    ):
        sender.Producer().publish("first", routing_key="red", declare=[QUEUES[0]])
        client.flushall()
        client.execute_command("CLUSTER DELSLOTS", slot)
        sender.default_channel.cluster.invalidate()
        with pytest.raises(BrokerUnavailable, match="no master of the cluster has slot"):
            sender.Producer().publish("second", routing_key="red")
        client.execute_command("CLUSTER ADDSLOTS", slot)
        eventually(one.is_whole)
        sender.Producer().publish("third", routing_key="red")


BUSY = """\
import itertools, os, sys, time
from celery import shared_task

QUEUES = "red blue green black white grey amber brown pink".split()

def note(name, text):
    with open(name, "ab", buffering=0) as history:  # One write keeps concurrent lines intact.
        history.write(f"{text} {time.time()}\\n".encode())

@shared_task(name="shop.work")
def work(key):
    time.sleep(0.03)
    note("ended", key)

if __name__ == "__main__":
    from celeriac import create_app
    create_app()
    began = time.monotonic()
    for number, queue in enumerate(itertools.cycle(QUEUES)):
        time.sleep(max(0.0, began + number / 60 - time.monotonic()))
        if os.path.exists("enough"):
            break
        try:
            work.apply_async((number,), queue=queue)
        except Exception as error:
            note("refused", f"{number} {type(error).__name__}")
        else:
            note("ok", number)
"""
BUSY_PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
{queues}
[pools.web]
queues = {names}
executor = "threads"
concurrency = 2
"""


@pytest.mark.parametrize("rounds", [1, pytest.param(10, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
@pytest.mark.full
def test_busy_worker_keeps_running_while_many_hash_slots_migrate(
    rounds: int,
    cluster: RedisCluster,
    project: Callable[..., Project],
    record_property: Callable[[str, object], None],
) -> None:
    names = ["red", "blue", "green", "black", "white", "grey", "amber", "brown", "pink"]
    queues = "".join(f"[queues.{name}]\n" for name in names)
    plan = BUSY_PLAN.format(broker=cluster.url, queues=queues, names=names)
    shop = project(plan=plan, tasks=BUSY)
    shop.start_celeriac("worker", "web")
    sender = shop.start(sys.executable, "shop_tasks.py")
    eventually(lambda: len(lines(shop, "ended")) > 100)
    # With the slots of bindings, results and the workers' own keys: a dozen, and all of them are in use.
    slots = [key_slot(name.encode()) for name in (*names, "_kombu", "results", "celeriac")]
    for number in range(rounds):
        for slot in slots:
            master = cluster.master_of(slot)
            others = [each for each in cluster.nodes[:3] if each is not master]
            cluster.move(slot, others[number % 2])
        so_far = len(lines(shop, "ended"))
        eventually(lambda so_far=so_far: len(lines(shop, "ended")) > so_far + 60)
    shop.write("enough", "")
    assert sender.wait(within=60) == 0
    eventually(lambda: keys(shop, "ok").keys() <= keys(shop, "ended").keys(), within=60)
    ended = sorted(float(line.split()[-1]) for line in lines(shop, "ended"))
    twice = sum(count - 1 for count in keys(shop, "ended").values())
    record_property("moved", rounds * len(slots))
    record_property("accepted", len(keys(shop, "ok")))
    record_property("refused", len(lines(shop, "refused")))
    record_property("ran_again", twice)
    record_property("longest_s", round(max(b - a for a, b in pairwise(ended)), 2))
    assert twice == 0


class Flow:
    """A sender and a consumer of six queues, and what both know. accepted: when the cluster took each message."""

    def __init__(self, cluster: RedisCluster, timeout_s: float = 1.0, **sending: Any) -> None:
        """`timeout_s` is the socket timeout, and `sending` has further transport options of the sender."""
        self._cluster, self._sending_options = cluster, sending
        self.accepted: dict[str, float] = {}
        self.got: Counter[str] = Counter()
        self._enough = threading.Event()
        self._sending = threading.Thread(target=self._send)
        self._options = {
            "lease": 3 * timeout_s,
            "socket_timeout": timeout_s,
            "socket_connect_timeout": timeout_s,
        }

    def _send(self) -> None:
        number = 0
        with connect(self._cluster, **self._options, **self._sending_options) as sender:
            while not self._enough.wait(0.005):
                number += 1
                queue = QUEUES[number % len(QUEUES)]
                try:
                    sender.Producer().publish(
                        str(number), routing_key=queue.name, declare=[queue], retry=False
                    )
                except Exception:  # its master is not there
                    continue
                self.accepted[str(number)] = time.monotonic()

    def _take(self, said: str, message: Any) -> None:
        self.got[said] += 1
        message.ack()

    def run(self, during: Callable[[Callable[[Callable[[], bool]], None]], None]) -> None:
        """Send and consume while `during` is done, and until all that was accepted came.

        during: takes `drain`, that consumes until something holds.
        """
        with (
            connect(self._cluster, **self._options) as connection,
            connection.Consumer(QUEUES, callbacks=[self._take]),
        ):

            def drain(until: Callable[[], bool]) -> None:
                deadline = time.monotonic() + 60
                while not until():
                    assert time.monotonic() < deadline, "it does not come"
                    try:
                        connection.drain_events(timeout=0.1)
                    except TimeoutError:
                        continue

            self._sending.start()
            try:
                drain(lambda: len(self.got) > 100)
                during(drain)
            finally:
                self._enough.set()
                self._sending.join()
            # Read to the end of each queue, and then allow time for redeliveries.
            latest = {int(key) % len(QUEUES): key for key in self.accepted}
            drain(lambda: set(latest.values()) <= self.got.keys())
            ends = time.monotonic() + 10
            drain(lambda: self.accepted.keys() <= self.got.keys() or time.monotonic() > ends)

    @property
    def lost(self) -> list[str]:
        return sorted(self.accepted.keys() - self.got.keys(), key=int)


@pytest.mark.parametrize("rounds", [2, pytest.param(20, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_slots_that_move_while_messages_flow_lose_and_repeat_none(
    rounds: int, cluster: RedisCluster, record_property: Callable[[str, object], None]
) -> None:
    # An expired lease would repeat messages.
    flow = Flow(cluster, timeout_s=20)

    def move(drain: Callable[[Callable[[], bool]], None]) -> None:
        for number in range(rounds):
            for queue in QUEUES:
                slot = key_slot(queue.name.encode())
                others = [each for each in cluster.nodes[:3] if each is not cluster.master_of(slot)]
                moving = threading.Thread(target=cluster.move, args=(slot, others[number % 2]))
                moving.start()
                drain(lambda moving=moving: not moving.is_alive())  # type: ignore[misc]
                moved = time.monotonic()
                drain(lambda moved=moved: any(at > moved for at in list(flow.accepted.copy().values())[-50:]))  # type: ignore[misc]

    flow.run(move)
    record_property("accepted", len(flow.accepted))
    assert flow.lost == []
    assert {key: count for key, count in flow.got.items() if count > 1} == {}


#: The server options and sender options of each measure that reduces the loss.
GUARDS: dict[str, tuple[tuple[str, ...], dict[str, int]]] = {
    "nothing": ((), {}),
    "min-replicas-to-write": (("--min-replicas-to-write", "1", "--min-replicas-max-lag", "1"), {}),
    "wait_replicas": ((), {"wait_replicas": 1}),
}


@pytest.mark.parametrize("fault", ["killed", "frozen"])
@pytest.mark.parametrize(
    ("rounds", "guard"),
    [
        (1, "nothing"),
        (1, "wait_replicas"),
        *(
            pytest.param(50, guard, marks=[pytest.mark.soak, pytest.mark.timeout(3600)], id=f"50-{guard}")
            for guard in GUARDS
        ),
    ],
)
@pytest.mark.full
def test_losses_from_dying_masters_are_counted_and_crash_no_process(
    fault: str, rounds: int, guard: str, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    """Redis replicates asynchronously: what a master confirmed just before it died may be lost."""
    options, sending = GUARDS[guard]
    with running_cluster(tmp_path / "cluster", replicas=1, options=options) as cluster:
        _break_masters(cluster, Flow(cluster, **sending), fault, rounds, record_property)


def _break_masters(
    cluster: RedisCluster,
    flow: Flow,
    fault: str,
    rounds: int,
    record_property: Callable[[str, object], None],
) -> None:
    faults: list[tuple[float, float]] = []
    slots = [key_slot(queue.name.encode()) for queue in QUEUES]

    def break_masters(drain: Callable[[Callable[[], bool]], None]) -> None:
        for number in range(rounds):
            slot = slots[number % len(slots)]
            master, began = cluster.master_of(slot), time.monotonic()
            if fault == "killed":
                master.kill()
            else:
                os.kill(master.pid, signal.SIGSTOP)
            drain(lambda slot=slot, master=master: cluster.master_of(slot) is not master)  # type: ignore[misc]
            promoted = time.monotonic()
            # The new master has no replica before the old one is back.
            if fault == "killed":
                master.start()
            else:
                os.kill(master.pid, signal.SIGCONT)
            drain(lambda since=promoted: _all_flow(flow, since))  # type: ignore[misc]
            faults.append((began, time.monotonic()))
            drain(cluster.is_whole)

    flow.run(break_masters)
    outside = [key for key in flow.lost if not any(a - 1 < flow.accepted[key] <= b + 1 for a, b in faults)]
    record_property("accepted", len(flow.accepted))
    record_property("lost", len(flow.lost))
    record_property("ran_again", sum(count - 1 for count in flow.got.values()))
    record_property("longest_s", round(max(b - a for a, b in faults), 1))
    assert outside == [], "what was confirmed a second before a master died, or after it, is not lost"


def _all_flow(flow: Flow, since: float) -> bool:
    """Whether messages of every queue were accepted after a moment, and came."""
    fresh = {
        int(key) % len(QUEUES) for key, at in flow.accepted.copy().items() if at > since and key in flow.got
    }
    return len(fresh) == len(QUEUES)
