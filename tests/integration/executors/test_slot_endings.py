"""However a slot ends, and whatever its server does meanwhile, `processes` repeats no more tasks than `prefork`.

One worker of each executor runs a stream of short chains. A task in the stream stops, with the GIL, while its slot
holds the results of earlier ones. The test then breaks a server and ends both processes. Only a shutdown needs new
workers, so one test covers many combinations.
"""

import fcntl
import signal
import sqlite3
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest

import celeriac
from faults.network_proxy import NetworkLink
from servers.redis_server import running_redis
from support.waiting import eventually

pytestmark = pytest.mark.timeout(900)

EXECUTORS = ("processes", "prefork")
#: Shrinking comes last, because a busy prefork pool refuses it and keeps its second process.
ENDINGS = ("recycling", "restart", "time limit", "SIGTERM", "SIGKILL", "warm", "cold", "shrinking")
SHUTDOWN_SIGNALS = {"warm": signal.SIGTERM, "cold": signal.SIGQUIT}
CHAINS = 40
#: Longer than a stopping prefork child waits for its server.
OUTAGE_S = 3.0

PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"

[celery]
worker_pool_restarts = true
""" + "".join(
    f"""
[queues.{executor}]
[pools.{executor}]
queues = ["{executor}"]
executor = "{executor}"
concurrency = 1
max_memory_per_child = "250MiB"
"""
    for executor in EXECUTORS
)

TASKS = f"""
import ctypes, fcntl, os, signal, time
from pathlib import Path
from celery import shared_task
from celeriac.backends.buffer import BUFFER

KEPT, LIBC = [], ctypes.PyDLL(None)

@shared_task(name="hold")
def hold(run):
    Path(f"{{run}}.holding").touch()
    while not Path(f"{{run}}.sent").exists():
        time.sleep(0.02)

@shared_task(name="work", bind=True)
def work(self, run, ending, number):
    is_batching = BUFFER._buffered or run.startswith("prefork") or number == {CHAINS - 1}
    if 10 <= number < {CHAINS} and is_batching and not os.path.exists(f"{{run}}.stopped"):
        stop(run, ending, self.request.id)
    with open(f"{{run}}.returns", "a") as returns:
        print(number, file=returns)
    return number

def stop(run, ending, task_id):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    Path(f"{{run}}.new").write_text(f"{{task_id}} {{len(BUFFER._buffered)}}")
    os.rename(f"{{run}}.new", f"{{run}}.stopped")
    if ending in ("time limit", "SIGKILL"):
        LIBC.sleep(600)
    with open("gate") as gate:
        while LIBC.flock(gate.fileno(), fcntl.LOCK_SH):
            pass
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    if ending in ("SIGTERM", "cold"):
        time.sleep(600)
    if ending == "recycling":
        KEPT.append(b"x" * 270_000_000)
"""


@contextmanager
def broken_link(link, fault):
    if fault == "slow":
        link.bytes_per_s = 2000
    elif fault == "frozen":
        link.cut()
    else:
        link.refuse()
    try:
        yield
    finally:
        link.bytes_per_s = None
        link.heal()


@contextmanager
def locked_file(path, fault):
    assert fault == "frozen"
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as database:
        database.execute("BEGIN IMMEDIATE")
        yield


class Comparison:
    """The two workers. `break_server(fault)` is a context manager, which does not affect the test's own app."""

    def __init__(self, shop, app, break_server):
        self.shop, self.app, self.break_server = shop, app, break_server
        self.workers = {}
        self.held_results = 0
        self.run_count = 0

    def start_workers(self):
        self.workers = {name: self.shop.start_celeriac("worker", name) for name in EXECUTORS}
        for worker in self.workers.values():
            worker.wait_for_log(" ready")

    def command(self, name, **arguments):
        self.app.control.broadcast(name, arguments, reply=True, limit=len(EXECUTORS), timeout=20)

    def read(self, run, suffix):
        path = self.shop.folder / f"{run}.{suffix}"
        eventually(path.exists, within=90)
        return path.read_text().split()

    def send(self, executor, run, ending):
        self.app.send_task("hold", [run], queue=executor, ignore_result=True)
        self.read(run, "holding")
        step = partial(self.app.signature, "work", queue=executor, immutable=True)
        limit = {"time_limit": OUTAGE_S - 1} if ending == "time limit" else {}
        return [
            (step([run, ending, number], **limit) | step([run, ending, CHAINS + number])).delay()
            for number in range(CHAINS)
        ]

    def run(self, ending, fault):
        """Return the number of repeats and the outcomes, for each executor."""
        if not self.workers:
            self.start_workers()
        self.run_count += 1
        runs = {executor: f"{executor}-{ending}-{fault}-{self.run_count}" for executor in EXECUTORS}
        with self.shop.write("gate", "").open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            chains = {executor: self.send(executor, run, ending) for executor, run in runs.items()}
            if ending == "shrinking":
                # The stream runs in a new slot, which is the one to be removed.
                self.command("pool_grow", n=1)
            else:
                self.release(runs)
            stopped = {executor: self.read(run, "stopped") for executor, run in runs.items()}
            self.held_results += int(stopped["processes"][1])
            self.end_slots(ending, fault, [task_id for task_id, _ in stopped.values()], gate)
        self.release(runs)
        if ending in SHUTDOWN_SIGNALS:
            for worker in self.workers.values():
                worker.wait(within=120)
            self.start_workers()
        return {executor: self.outcome(executor, runs[executor], chains[executor]) for executor in EXECUTORS}

    def release(self, runs):
        for run in runs.values():
            self.shop.write(f"{run}.sent", "")

    def end_slots(self, ending, fault, task_ids, gate):
        terminate = partial(self.command, "revoke", task_id=task_ids, terminate=True, signal=ending)
        if ending == "SIGTERM":
            terminate()
        elif ending in ("restart", "shrinking"):
            self.command("pool_restart" if ending == "restart" else "pool_shrink")
        with self.break_server(fault):
            if ending in SHUTDOWN_SIGNALS:
                for worker in self.workers.values():
                    worker.signal(SHUTDOWN_SIGNALS[ending])
            elif ending == "SIGKILL" and self.break_server.spares_broker:
                terminate()
            fcntl.flock(gate, fcntl.LOCK_UN)
            time.sleep(OUTAGE_S)
        if ending == "SIGKILL":
            results = [self.app.AsyncResult(task_id) for task_id in task_ids]
            eventually(lambda: all(result.ready() for result in results) or terminate(), within=120)

    def outcome(self, executor, run, chains):
        def has_ended(chain):
            return chain.ready() or (chain.parent.ready() and not chain.parent.successful())

        for chain in chains:
            eventually(partial(has_ended, chain), within=120)
        # A requeued message comes before this one.
        self.app.send_task("hold", [run], queue=executor).get(timeout=120)
        repeats = sum(count - 1 for count in Counter(self.read(run, "returns")).values())
        return repeats, Counter((chain.parent.state, chain.successful()) for chain in chains)


@pytest.fixture
def compare(request, project, tmp_path):
    """Compare the executors while the server after "/" is broken. Without one, a single server has both roles."""
    broker, _, broken = request.param.partition("/")
    with ExitStack() as stack:
        if broker == "sqlite":
            direct = {"broker": "sqlite:///broker.db", "results": "sqlite:///results.db"}
        elif broker == "postgres":
            direct = dict.fromkeys(("broker", "results"), request.getfixturevalue("postgres_url"))
        else:
            redis = stack.enter_context(running_redis(tmp_path))
            url = (
                request.getfixturevalue("rabbitmq_server").new_vhost() if broker == "rabbitmq" else redis.url
            )
            direct = {"broker": url, "results": redis.database(1) if broken else redis.url}
        urls = dict(direct)
        if broker != "sqlite":
            link = stack.enter_context(NetworkLink(direct[broken or "broker"]))
            urls |= dict.fromkeys([broken] if broken else direct, link.url)
        shop = stack.enter_context(closing(project(plan=PLAN.format(**urls), tasks=TASKS)))
        app = stack.enter_context(
            closing(celeriac.create_app(shop.write("direct.toml", PLAN.format(**direct))))
        )
        breaks = (
            partial(locked_file, shop.folder / f"{broken}.db")
            if broker == "sqlite"
            else partial(broken_link, link)
        )
        breaks.spares_broker = broken == "results"
        comparison = Comparison(shop, app, breaks)

        def find_worse_cells(cells):
            worse = {}
            for ending, fault in cells:
                found = comparison.run(ending, fault)
                print(ending, fault, found)
                (repeats, outcomes), (allowed, expected) = found["processes"], found["prefork"]
                if repeats > allowed or outcomes != expected:
                    worse[ending, fault] = found
            return worse

        def compare_cells(cells):
            # On a busy machine, the tasks can be too slow for a slot to hold any result.
            for _ in range(5):
                assert not find_worse_cells(cells)
                if comparison.held_results:
                    return
            pytest.fail("No slot held a result when it ended.")

        yield compare_cells


@pytest.mark.full
@pytest.mark.parametrize("compare", ["postgres"], indirect=True)
def test_slot_that_ends_during_an_outage_repeats_no_more_than_prefork(compare):
    compare([("recycling", "refusing"), ("time limit", "frozen"), ("SIGKILL", "slow")])


@pytest.mark.full
@pytest.mark.parametrize(
    ("compare", "fault"),
    [
        *(
            (servers, fault)
            for servers in (
                "redis",
                "redis/broker",
                "redis/results",
                "postgres",
                "rabbitmq/broker",
                "rabbitmq/results",
            )
            for fault in ("slow", "frozen", "refusing")
        ),
        ("sqlite/broker", "frozen"),
        ("sqlite/results", "frozen"),
    ],
    indirect=["compare"],
)
def test_no_ending_repeats_more_than_prefork(compare, fault):
    compare([(ending, fault) for ending in ENDINGS])


@pytest.mark.full(except_for=["redis"])
@pytest.mark.parametrize("server", ["redis", "postgres"])
def test_stopping_worker_waits_for_its_server_with_a_single_finished_task(request, project, tmp_path, server):
    with ExitStack() as stack:
        is_redis = server == "redis"
        url = (
            stack.enter_context(running_redis(tmp_path)).url
            if is_redis
            else request.getfixturevalue("postgres_url")
        )
        link = stack.enter_context(NetworkLink(url))
        shop = stack.enter_context(
            closing(project(plan=PLAN.format(broker=link.url, results=link.url), tasks=TASKS))
        )
        app = stack.enter_context(
            closing(celeriac.create_app(shop.write("direct.toml", PLAN.format(broker=url, results=url))))
        )
        worker = shop.start_celeriac("worker", "processes")
        result = app.send_task("hold", ["last"], queue="processes")
        eventually((shop.folder / "last.holding").exists, within=90)
        with broken_link(link, "refusing"):
            worker.signal(signal.SIGTERM)
            worker.wait_for_log("Warm shutdown")
            shop.write("last.sent", "")
            time.sleep(2 * OUTAGE_S)
        assert worker.wait(within=120) == 0
        assert result.state == "SUCCESS"
