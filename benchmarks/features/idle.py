"""The CPU use of an idle worker with many blocked keys, and the duration of `celeriac queues`.

PYTHONPATH=. python -m benchmarks.features.idle [KEYS [Redis|SQLite]]

Half of the keys wait for an event with a timeout. The others wait for a permit that a task in a paused queue has
reserved. One call of each kind is sent, and its entries are copied for the other keys, which saves minutes.
"""

import json
import resource
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import psutil

import celeriac
from celeriac.coordination.permits import ConcurrencyPermitRequest, ParkTaskRequest
from celeriac.flow import FlowControl, get_flow_control
from celeriac.flow.interventions.overrides import PauseAndOverrideStore
from celeriac.flow.permits.legacy import group_and_position_of_legacy_message
from servers.redis_server import running_redis
from support.waiting import eventually

KEYS, IDLE_S, ROUNDS = 100_000, 20.0, 3
#: Stands for the key in the entries that are copied.
_KEY = "KEYNUMBER"
_PLAN = """\
[celeriac]
name = "bench"
imports = ["bench_tasks"]
broker = "{broker}"
coordination = "{coordination}"

[queues.default]
[queues.paused]

[pools.web]
queues = ["default", "paused"]
executor = "threads"

[tasks."bench.ship"]
queue = "paused"
key = "order"
concurrency = 1
"""
_CODE = """\
from celery import shared_task

@shared_task(name="bench.ship")
def ship(order): ...
"""


class CommandTiming(NamedTuple):
    """The median elapsed and CPU time of `celeriac queues`, including start-up, and its report of the paused queue."""

    wall_s: float
    cpu_s: float
    queue: dict[str, Any]


def send_originals(app: Any) -> None:
    """Block one call behind an event, and one behind another call of its key."""

    @app.task(name="bench.ship", shared=False)
    def ship(order: str) -> None:
        """Stand in for the worker's task."""

    celeriac.wait_for("paid", key=_KEY, then=ship.s(_KEY).set(task_id=f"paid-{_KEY}"), timeout="30d")
    for name in ("first", "second"):
        ship.apply_async((_KEY,), task_id=f"{name}-{_KEY}")


def copy_entries(flow: FlowControl, keys: Sequence[str]) -> None:
    """Copy the original entries for each key. Their first sweep is due at once, and their reservations are overdue."""
    permits, names, soon = flow.context.permits, flow.context.names, timedelta(milliseconds=1)
    for stored in list(permits.iter_parked_messages(names.prefix)):
        kind = names.parse_permit_queue_name(stored.limit)[0]
        group, place = group_and_position_of_legacy_message(names, stored)
        capacity = int(kind == "task")
        applicants = [
            ConcurrencyPermitRequest(
                stored.limit.replace(_KEY, key), capacity, stored.ticket.replace(_KEY, key), place
            )
            for key in keys
        ]
        if capacity:
            firsts = [
                applicant._replace(ticket=applicant.ticket.replace("second", "first"))
                for applicant in applicants
            ]
            permits.reserve_permits(firsts, soon)
        messages = (stored.message.replace(_KEY.encode(), key.encode()) for key in keys)
        sweep_after = timedelta(days=30) if kind == "until" else soon
        permits.park_tasks(
            [ParkTaskRequest(applicant, group, next(messages), sweep_after) for applicant in applicants]
        )


def copy_rows(path: Path, keys: Sequence[str]) -> None:
    """Copy the original rows of a SQLite store for each key."""
    rows = [{"original": _KEY, "key": key} for key in keys]
    with closing(sqlite3.connect(path, timeout=60)) as db, db:
        db.execute("CREATE TEMP TABLE original_limits AS SELECT * FROM celeriac_limits")
        db.execute("CREATE TEMP TABLE original_permits AS SELECT * FROM celeriac_permits")
        db.executemany(
            "INSERT INTO celeriac_limits SELECT replace(name, :original, :key), most, look_at FROM original_limits",
            rows,
        )
        db.executemany(
            "INSERT INTO celeriac_permits SELECT replace(limit_name, :original, :key), replace(who, :original, :key),"
            " is_running, run, place, lapses_at, CAST(replace(message, :original, :key) AS BLOB), task_group"
            " FROM original_permits",
            rows,
        )


def cpu_share(duration_s: float) -> float:
    """Return the share of one core that the worker and the server use, as children of this process."""
    children = psutil.Process().children(recursive=True)

    def used_s() -> float:
        return sum(sum(child.cpu_times()[:2]) for child in children)

    before = used_s()
    time.sleep(duration_s)
    return (used_s() - before) / duration_s


def time_queues(directory: Path) -> CommandTiming:
    """Run `celeriac queues` several times."""
    command, wall_s, cpu_s = [sys.executable, "-m", "celeriac", "queues", "--json"], [], []
    for _ in range(ROUNDS):
        started, used_s = time.perf_counter(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        output = subprocess.run(command, cwd=directory, capture_output=True, check=True).stdout
        wall_s.append(time.perf_counter() - started)
        cpu_s.append(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - used_s)
    return CommandTiming(statistics.median(wall_s), statistics.median(cpu_s), json.loads(output)["queues"][1])


def measure_idle_store(store: str, keys: int) -> str:
    """Return the figures for one store."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        broker, coordination = "sqlite:///broker.db", "sqlite:///coordination.db"
        if store == "Redis":
            broker = coordination = stack.enter_context(running_redis(directory)).url
        (directory / "celeriac.toml").write_text(_PLAN.format(broker=broker, coordination=coordination))
        (directory / "bench_tasks.py").write_text(_CODE)
        app = stack.enter_context(celeriac.create_app(directory / "celeriac.toml"))
        flow = get_flow_control(app)
        PauseAndOverrideStore("bench", flow.store).pause("queue:paused")
        send_originals(app)
        few = time_queues(directory)

        copies = [str(number) for number in range(keys // 2 - 1)]
        if store == "Redis":
            copy_entries(flow, copies)
        else:
            copy_entries(flow, [_KEY])
            copy_rows(directory / "coordination.db", copies)
        command = [sys.executable, "-m", "celeriac", "worker", "web"]
        worker = stack.enter_context(subprocess.Popen(command, cwd=directory, stderr=subprocess.DEVNULL))
        stack.callback(worker.terminate)
        # Every key is swept once after it was blocked. That belongs to the cost of sending.
        eventually(
            lambda: len(flow.context.permits.limits_due_for_sweep([""], 100)) < 100 or time.sleep(1),
            within=900,
        )
        share = cpu_share(IDLE_S)
        many = time_queues(directory)
        if many.queue["blocked"] != keys:
            raise RuntimeError(f"{keys} tasks are blocked, but `queues` reports {many.queue['blocked']}")
    return (
        f"{store}, {keys:,} blocked keys: {share:.1%} of a core idle. queues takes {many.wall_s:.2f} s "
        f"({many.cpu_s:.2f} s of CPU), and {few.wall_s:.2f} s ({few.cpu_s:.2f} s) with 2 keys."
    )


if __name__ == "__main__":
    for name in sys.argv[2:] or ("Redis", "SQLite"):
        print(measure_idle_store(name, int(sys.argv[1]) if len(sys.argv) > 1 else KEYS), flush=True)
