"""Maintenance of a three-node RabbitMQ under load, with Celeriac's default settings.

In each round, every node is drained, every node is restarted, and one has a memory alarm.
"""

import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path

import pytest
from kombu import Connection
from soak_history import History

from celeriac.transports.rabbitmq.clock import read_server_time
from servers.rabbitmq_server import RabbitMQNode, has_newer_rabbitmq, running_cluster
from support.soak import scaled
from support.waiting import eventually

ROUNDS = scaled(3)
#: Long enough for several sends in a row to reach their deadline.
ALARM_S = 45.0
CALLS_BETWEEN_FAULTS = 50
STUCK_AFTER_S = 240.0

PLAN = """
[celeriac]
name = "soak"
imports = ["cluster_workload"]
broker = "${SOAK_BROKER}"
results = "${SOAK_RESULTS}"

[queues.default]

[pools.web]
queues = ["default"]
concurrency = 4
"""


@pytest.fixture
def nodes(tmp_path) -> Iterator[list[RabbitMQNode]]:
    if not has_newer_rabbitmq():
        raise FileNotFoundError("RabbitMQ 4 is not installed: run scripts/install-servers")
    with running_cluster(tmp_path) as cluster:
        yield cluster


def failover_url(nodes: Sequence[RabbitMQNode], first: int) -> str:
    return ";".join(node.server.url for node in [*nodes[first:], *nodes[:first]])


def can_read_clock(node: RabbitMQNode) -> bool:
    with suppress(Exception), closing(Connection(node.server.url)) as connection:
        return bool(read_server_time(connection))
    return False


def maintain(nodes: Sequence[RabbitMQNode], wait_for_progress: Callable[[], None]) -> Iterator[str]:
    """Inject the faults of one round, and yield the name of each when it has ended."""
    for node in nodes:
        node.control("drain", program="rabbitmq-upgrade")
        wait_for_progress()
        node.control("revive", program="rabbitmq-upgrade")
        yield "drain"
    for number, node in enumerate(nodes):
        node.control("await_online_quorum_plus_one", program="rabbitmq-upgrade")
        node.stop()
        wait_for_progress()
        eventually(lambda other=nodes[number - 1]: can_read_clock(other), every=1)
        node.start()
        node.wait()
        yield "restart"
    nodes[0].control("set_vm_memory_high_watermark", "absolute", "1MB")
    time.sleep(ALARM_S)
    nodes[0].control("set_vm_memory_high_watermark", "0.6")
    yield "memory alarm"


def read_json(shop, *command: str):
    done = shop.celeriac(*command, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def queued_count(shop) -> int:
    queues = [queue for queue in read_json(shop, "queues")["queues"] if queue["name"] != "celeriac.dead"]
    return sum(queue[state] or 0 for queue in queues for state in ("delayed", "ready"))


@pytest.mark.soak
def test_cluster_maintenance_loses_no_task_and_dead_letters_none(
    nodes, redis_server, project, record_property
):
    shop = project(plan=PLAN, environ={"SOAK_RESULTS": redis_server.url})
    for name in ("mixed_workload.py", "cluster_workload.py"):
        shop.write(name, Path(__file__).with_name(name).read_text())
    history, workers = History(shop.folder / "history.jsonl"), []
    for number in range(len(nodes)):
        shop.environ["SOAK_BROKER"] = failover_url(nodes, number)
        workers.append(shop.start_celeriac("worker", "web", "--replica", str(number + 1)))
    for worker in workers:
        worker.wait_for_log("ready.", within=STUCK_AFTER_S)
    sender = shop.start(sys.executable, "cluster_workload.py")

    def wait_for_progress() -> None:
        goal = len(history.refresh().completions) + CALLS_BETWEEN_FAULTS
        eventually(lambda: len(history.refresh().completions) >= goal, within=STUCK_AFTER_S, every=0.5)

    wait_for_progress()
    faults: Counter[str] = Counter()
    for _ in range(ROUNDS):
        for fault in maintain(nodes, wait_for_progress):
            faults[fault] += 1
            wait_for_progress()
    shop.write("stop", "")
    assert sender.wait() == 0, sender.log
    with suppress(AssertionError):
        eventually(
            lambda: not (history.refresh().unfinished() or queued_count(shop)), within=STUCK_AFTER_S, every=1
        )
    exits = sum(not worker.is_running() for worker in workers)
    # A message that a worker never acknowledges is back in its queue after this.
    for worker in workers:
        worker.stop()

    unfinished = history.refresh().unfinished()
    letters = read_json(shop, "dead", "list", "--limit", "1000")
    starts = Counter(call for run in history.runs.values() for call in run.calls)
    repeats = {
        call: count - (2 if history.sent[call][0] == "retrying" else 1) for call, count in starts.items()
    }
    finished_twice = Counter(
        history.sent[call][0] for call, count in history.completions.items() if count > 1
    )
    failures = {
        "lost": len(unfinished),
        "stuck": queued_count(shop),
        "wrongly_dead_lettered": len(letters),
        "rejected_but_ran": len(history.rejected & set(history.completions)),
        "long_tasks_finished_twice": finished_twice["long"],
        "repeated_more_than_once_per_fault": sum(count > faults.total() for count in repeats.values()),
        "unexpected_exits": exits,
    }
    figures = {
        "accepted": len(history.accepted),
        "rejected": len(history.rejected),
        "started_again": sum(count > 0 for count in repeats.values()),
        "most_repeats": max(repeats.values()),
        "ran_twice": finished_twice.total(),
        "faults": dict(faults),
        **failures,
    }
    for name, value in figures.items():
        record_property(name, value)
    print(figures)
    for letter in letters:
        print("dead letter:", letter["task"], letter["reason"], letter["exception"], letter["message"])
    examples = [(call, history.sent[call][0], history.accepted[call]) for call in unfinished[:10]]
    assert not any(failures.values()), f"{failures}; unfinished: {examples}"
    assert any("blocking publishers" in worker.log for worker in workers), "no worker has met the alarm"
