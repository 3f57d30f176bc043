"""A worker stops a task whose message has gone to another worker, and keeps running it during a mere outage."""

import signal
import sqlite3
import time
from contextlib import ExitStack, closing, contextmanager

import psutil
import pytest
import redis
from kombu import Connection

from applications.crash_shop import named_call, run_ids_key_of
from celeriac import create_app
from celeriac.message.wire import DEATHS
from celeriac.plan import read_plan
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.registry import driver_of
from celeriac.worker.run_ids import Runs
from faults.network_proxy import NetworkLink
from faults.redis_faults import Proxy
from support.waiting import eventually

LEASE_S = 2
SETTING = "worker_cancel_long_running_tasks_on_connection_loss"

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "sqlite:///results.db"
coordination = "sqlite:///state.db"
[celery]
broker_transport_options = {{ lease = {lease_s} }}
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 1
[tasks."shop.hold*"]
retry = {{ limit = 3 }}
{policy}
"""

TASKS = """\
import asyncio, ctypes, os, time

from celery import current_app, shared_task

def note(text):
    with open("notes", "a") as file:
        file.write(text + "\\n")

def on_stop(how, error):
    note("stopped")
    if how == "raise":
        raise ValueError("cannot clean up")
    if how not in ("return", "stubborn"):
        raise error

@shared_task(name="shop.hold", bind=True)
def hold(self, how):
    while True:
        try:
            note(f"started {os.getpid()} retries={self.request.retries}")
            while not os.path.exists("go"):
                if how == "gil":
                    ctypes.PyDLL(None).system(b"while [ ! -e go ] && kill -0 $PPID; do sleep 0.05; done")
                time.sleep(0.05)
            return "finished"
        except BaseException as error:
            on_stop(how, error)
            if how == "return":
                return "stopped"

@shared_task(name="shop.hold_async", bind=True)
async def hold_async(self, how):
    try:
        note(f"started {os.getpid()} retries={self.request.retries}")
        while not os.path.exists("go"):
            await asyncio.sleep(0.05)
        return "finished"
    except BaseException as error:
        on_stop(how, error)
        return "stopped"

@shared_task(name="shop.next")
def next_step(result):
    note(f"next after {result}")
"""


class Shop:
    """A worker that is running the first task of a chain."""

    def __init__(self, project, broker, executor, *, how="end", policy="", code="", headers=None):
        plan = PLAN.format(broker=broker, executor=executor, policy=policy, lease_s=LEASE_S)
        self.project = project(plan=plan, tasks=TASKS + code)
        self.broker = broker
        self.worker = self.project.start_celeriac("worker", "web")
        self.worker.wait_for_log("ready.")
        with create_app(read_plan(self.project.folder / "celeriac.toml")) as app:
            first = app.signature("shop.hold_async" if executor == "asyncio" else "shop.hold", (how,))
            first.set(task_id="first", headers=named_call("first") | (headers or {}))
            (first | app.signature("shop.next")).delay()
        self.pid = int(eventually(lambda: self.notes("started"))[0].split()[1])

    def notes(self, start):
        path = self.project.folder / "notes"
        lines = path.read_text().splitlines() if path.exists() else []
        return [line for line in lines if line.startswith(start)]

    @contextmanager
    def message_taken(self):
        """Freeze the worker until another consumer has its message, and requeue that at the end."""
        url, transport = to_kombu_url_and_transport(self.broker) or (self.broker, None)
        with ExitStack() as stack:
            if url.startswith("sqlite"):
                # The worker must not be frozen in a transaction.
                path = url.removeprefix("sqlite:///").partition("?")[0]
                stack.enter_context(closing(sqlite3.connect(path, timeout=60))).execute("BEGIN IMMEDIATE")
            self.worker.signal_group(signal.SIGSTOP)
        with Connection(url, transport=transport, transport_options={"lease": LEASE_S}) as other:
            message = eventually(lambda: other.default_channel.basic_get("default"))
            self.worker.signal_group(signal.SIGCONT)
            yield
            message.reject(requeue=True)

    def finish(self):
        """Let the task end, and check that only a run that was not stopped has continued the chain."""
        self.project.write("go", "")
        eventually(lambda: self.notes("next"), within=120)
        assert self.worker.stop() == 0
        assert self.notes("next") == ["next after finished"]
        assert all(line.endswith("retries=0") for line in self.notes("started"))
        assert "dead letter" not in self.worker.log


@pytest.fixture
def broker(request, tmp_path):
    kind = getattr(request, "param", "redis")
    if kind == "sqlite":
        return f"sqlite:///{tmp_path}/broker.db?lease={LEASE_S}s"
    if kind == "rabbitmq":
        return request.getfixturevalue("rabbitmq_server").new_vhost()
    if kind == "postgres":
        return request.getfixturevalue("postgres_url")
    server = request.getfixturevalue("redis_server")
    server.flush()
    return server.url


def count_unended_runs(broker):
    """Return how many runs would count as crashes, including the one that is going on."""
    url, transport = to_kombu_url_and_transport(broker)
    with Connection(url, transport=transport) as connection:
        run_ids = driver_of(connection).run_id_store(connection).read("default", run_ids_key_of("first"))
    return Runs(earlier=frozenset(run_ids)).crashes


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


@pytest.mark.parametrize(
    ("broker", "executor", "how"),
    [
        ("redis", "processes", "return"),
        full("postgres", "processes", "raise"),
        full("sqlite", "processes", "end"),
        full("postgres", "prefork", "return"),
        full("sqlite", "prefork", "raise"),
        full("redis", "prefork", "end"),
        full("redis", "asyncio", "return"),
        full("postgres", "asyncio", "end"),
        full("redis", "gevent", "end"),
        full("redis", "gevent", "raise"),
        full("redis", "eventlet", "return"),
    ],
    indirect=["broker"],
)
def test_task_is_stopped_without_an_outcome_once_its_message_is_taken(project, broker, executor, how):
    shop = Shop(project, broker, executor, how=how)
    with shop.message_taken():
        eventually(lambda: shop.notes("stopped"))
    shop.finish()


@pytest.mark.full
@pytest.mark.parametrize("how", ["stubborn", "gil"])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_task_that_does_not_stop_is_killed(project, broker, executor, how):
    shop = Shop(project, broker, executor, how=how)
    with shop.message_taken():
        eventually(lambda: not psutil.pid_exists(shop.pid))
    shop.finish()


@pytest.mark.full
@pytest.mark.parametrize(
    "choice", [{"policy": 'on_lease_loss = "continue"'}, {"code": f"current_app.conf.{SETTING} = False"}]
)
def test_task_can_be_allowed_to_finish_although_its_message_is_taken(project, broker, choice):
    shop = Shop(project, broker, "prefork", **choice)
    with shop.message_taken():
        shop.worker.wait_for_log("all that it held")
        time.sleep(LEASE_S)
        shop.project.write("go", "")
        eventually(lambda: shop.notes("next"))
    assert not shop.notes("stopped")


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork"])
@pytest.mark.parametrize("broker", ["redis", "postgres"], indirect=True)
def test_task_keeps_running_during_an_outage(project, broker, executor):
    with NetworkLink(broker) as link:
        shop = Shop(project, link.url, executor)
        link.cut()
        time.sleep(LEASE_S * 3)
        link.heal()
        time.sleep(LEASE_S)
        shop.finish()
    assert len(shop.notes("started")) == 1


@pytest.mark.full
@pytest.mark.parametrize(
    ("executor", "choice"),
    [
        full("processes", {"policy": 'on_lease_loss = "stop"'}),
        ("prefork", {"code": f"current_app.conf.{SETTING} = True"}),
    ],
)
def test_task_can_be_stopped_as_soon_as_its_lease_cannot_be_renewed(project, broker, executor, choice):
    with NetworkLink(broker) as link:
        shop = Shop(project, link.url, executor, **choice)
        link.cut()
        eventually(lambda: shop.notes("stopped"))
        link.heal()
        shop.finish()


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_task_of_a_stopping_worker_can_clean_up_when_its_lease_cannot_be_renewed(project, broker, executor):
    with NetworkLink(broker) as link:
        shop = Shop(project, link.url, executor, policy='on_lease_loss = "stop"')
        shop.worker.signal_group(signal.SIGTERM)
        shop.worker.wait_for_log("Warm shutdown")
        link.cut()
        eventually(lambda: shop.notes("stopped"))
        link.heal()
    assert not shop.notes("next")


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "asyncio"])
def test_stopped_task_runs_again_although_redis_returns_empty(project, broker, executor):
    with NetworkLink(broker) as link:
        shop = Shop(project, link.url, executor, policy='on_lease_loss = "stop"')
        link.cut()
        eventually(lambda: shop.notes("stopped"))
        with redis.Redis.from_url(broker) as client:
            client.flushdb()
        link.heal()
        shop.finish()
    assert len(shop.notes("started")) == 2


@pytest.mark.full
@pytest.mark.parametrize("policy", ["", 'on_lease_loss = "stop"'])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
@pytest.mark.parametrize("broker", ["redis", "postgres"], indirect=True)
def test_repeated_partitions_do_not_make_a_dead_letter(project, broker, executor, policy):
    url, transport = to_kombu_url_and_transport(broker)
    with NetworkLink(broker) as link:
        shop = Shop(project, link.url, executor, policy=policy + "\n[letters]\nafter = 2")
        for partitions in (1, 2):
            with Connection(url, transport=transport, transport_options={"lease": LEASE_S}) as other:
                link.cut()
                message = eventually(lambda: other.default_channel.basic_get("default"))
                link.heal()
                eventually(lambda: len(shop.notes("stopped")) == partitions)  # noqa: B023
                message.reject(requeue=True)
            eventually(lambda: len(shop.notes("started")) == partitions + 1)  # noqa: B023
            eventually(lambda: count_unended_runs(broker) == 1)
        shop.finish()


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork"])
@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
def test_expired_lease_is_no_crash_for_a_task_that_crashed_before_it_was_deferred(project, broker, executor):
    shop = Shop(project, broker, executor, headers={DEATHS: [0, 0, 1]})
    with shop.message_taken():
        eventually(lambda: shop.notes("stopped"))
        eventually(lambda: count_unended_runs(broker) == 0)
    shop.finish()


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "asyncio"])
def test_task_on_rabbitmq_is_stopped_once_another_worker_has_started_it(project, rabbitmq_server, executor):
    with closing(Proxy(rabbitmq_server.port)) as proxy:
        url = rabbitmq_server.new_vhost().replace(f":{rabbitmq_server.port}", f":{proxy.port}")
        shop = Shop(project, url, executor)
        shop.worker.signal_group(signal.SIGSTOP)
        proxy.cut()
        shop.project.start_celeriac("worker", "web", "--replica", "2")
        eventually(lambda: len(shop.notes("started")) == 2)
        shop.worker.signal_group(signal.SIGCONT)
        eventually(lambda: shop.notes("stopped"))
        shop.finish()
    assert len(shop.notes("stopped")) == 1


@pytest.mark.full
@pytest.mark.parametrize(
    ("broker", "executor"),
    [
        ("redis", "processes"),
        full("postgres", "prefork"),
        full("sqlite", "asyncio"),
        full("redis", "gevent"),
        full("rabbitmq", "prefork"),
    ],
    indirect=["broker"],
)
def test_draining_worker_terminates_a_revoked_task(project, broker, executor):
    shop = Shop(project, broker, executor)
    shop.worker.signal(signal.SIGTERM)
    with create_app(read_plan(shop.project.folder / "celeriac.toml")) as app:
        eventually(lambda: not app.control.ping(timeout=0.5))
        eventually(lambda: shop.notes("stopped") or app.control.revoke("first", terminate=True))
        assert shop.worker.wait() == 0
        assert app.AsyncResult("first").state == "REVOKED"
        with app.connection_for_read() as connection:
            assert connection.default_channel.basic_get("default") is None
