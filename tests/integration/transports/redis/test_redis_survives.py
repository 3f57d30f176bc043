"""The Redis transport loses no tasks when workers or the server fail, or when replies are lost."""

import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from kombu import Connection, Producer, Queue
from redis import Redis

from celeriac.errors import BrokerUnavailable
from celeriac.transports.admin import QueueState
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.pacing import BATCH_MAX
from celeriac.transports.redis.admin import RedisAdmin
from celeriac.transports.redis.delivery import RedisDeliverer
from celeriac.transports.redis.scripts import FETCH
from celeriac.transports.settings import BrokerSettings
from faults.kills import keys, kill_workers, lines
from faults.redis_faults import FaultyRedis, Proxy
from support.project import Project, Running

TRANSPORT = "celeriac.transports.redis.transport:Transport"
JOBS = Queue("jobs", routing_key="jobs")

TASKS = """\
import os, sys, time
import celeriac
from celery import Celery

app = Celery("t", broker=os.environ["BROKER"])
app.conf.update(
    task_ignore_result=True, worker_prefetch_multiplier=4, worker_enable_remote_control=False,
    broker_transport_options={
        "lease": float(os.environ.get("LEASE", "3")), "socket_timeout": float(os.environ.get("ANSWER", "5")),
    },
)
celeriac.adopt(app, celeriac.Plan())

def note(name, text):
    with open(name, "ab", buffering=0) as history:  # One write keeps concurrent lines intact.
        history.write(f"{text}\\n".encode())

@app.task(name="run")
def run(key, seconds=0.0):
    note("started", f"{key} {os.getpid()}")
    while key == "held" and not os.path.exists("let-go"):
        time.sleep(0.01)
    time.sleep(seconds)
    note("ended", f"{key} {os.getpid()}")

@app.task(name="die")
def die():
    note("died", os.getpid())
    os._exit(1)

def produce(name):
    number = 0
    while not os.path.exists("enough"):
        key = f"{name}-{os.getpid()}-{number}"
        number += 1
        began = time.monotonic()
        try:
            run.delay(key, 0.003)
        except Exception as error:
            note("refused", f"{key} {error!r}")
            note("took", f"{time.monotonic() - began:.3f}")
            continue
        note("ok", key)
        note("took", f"{time.monotonic() - began:.3f}")
        time.sleep(1 / 30)

if __name__ == "__main__":
    produce(sys.argv[1])
"""


#: a worker that is told to stop when its tenth task has come, and is given to the pool right after
STOPS = """\
import os, signal
from itertools import count
from celery import signals

came = count(1)

@signals.task_received.connect(weak=False)
def stop(**_):
    if next(came) == 10:
        os.kill(os.getpid(), signal.SIGTERM)

"""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FaultyRedis]:
    folder = tmp_path / "server"
    folder.mkdir()
    started = FaultyRedis(folder)
    yield started
    started.kill()


@pytest.fixture
def proxy(server: FaultyRedis) -> Iterator[Proxy]:
    line = Proxy(server.port)
    yield line
    line.close()


def worker(project: Project, name: str, *options: str) -> Running:
    return project.start_celery(
        "-A", "shop_tasks", "worker", "-P", "solo", "-n", f"{name}@test", "-l", "info", *options
    )


def send(project: Project, key: str, seconds: float = 0.0) -> None:
    project.run(
        sys.executable, "-c", f"import shop_tasks as t; t.run.delay({key!r}, {seconds})"
    ).check_returncode()


def state(url: str, queue: str = "celery") -> QueueState:
    located = to_kombu_url_and_transport(url)
    assert located is not None
    view = RedisAdmin(BrokerSettings(located.url, queues=(queue,)))
    try:
        return next(each for each in view.queues() if each.name == queue)
    finally:
        view.close()


def left(url: str) -> int:
    celery = state(url)
    return celery.ready + celery.delayed + celery.unacked


@pytest.mark.parametrize("kills", [8, pytest.param(100, marks=[pytest.mark.soak, pytest.mark.timeout(3600)])])
def test_nothing_accepted_is_lost_when_workers_are_killed(
    kills: int,
    server: FaultyRedis,
    project: Callable[..., Project],
    eventually: Callable[..., Any],
    record_property: Callable[[str, object], None],
) -> None:
    shop = project(tasks=TASKS, environ={"BROKER": server.url})
    kill_workers(shop, kills, worker)
    eventually(lambda: left(server.url) == 0, within=120)
    accepted, ended = keys(shop, "ok"), keys(shop, "ended")
    assert set(accepted) <= set(ended), f"lost: {sorted(set(accepted) - set(ended))[:5]}"
    assert state(server.url, "celeriac.dead").ready == 0, "a healthy task became a dead letter"
    twice = sum(count - 1 for count in ended.values())
    figures = {"kills": kills, "accepted": len(accepted), "run": len(ended), "run_again": twice, "lost": 0}
    for figure, value in figures.items():
        record_property(figure, value)
    assert twice <= 60 * kills


def test_task_that_starts_during_shutdown_runs_once(
    server: FaultyRedis, project: Callable[..., Project]
) -> None:
    shop = project(tasks=STOPS + TASKS, environ={"BROKER": server.url})
    stops = worker(shop, "stops", "-P", "prefork", "-c", "2")
    stops.wait_for_log("ready.")
    shop.run(sys.executable, "-c", "import shop_tasks as t; [t.run.delay(str(n), 0.1) for n in range(14)]")
    assert stops.wait(within=60) == 0, stops.log
    assert len(keys(shop, "ended")) + left(server.url) == 14


@pytest.mark.full
def test_tasks_of_a_killed_worker_are_redelivered_after_its_lease(
    server: FaultyRedis, project: Callable[..., Project], eventually: Callable[..., Any], time_budget
) -> None:
    shop = project(tasks=TASKS, environ={"BROKER": server.url, "LEASE": "2"})
    first = worker(shop, "first")
    send(shop, "long", 100.0)
    eventually(lambda: lines(shop, "started"), within=60)
    worker(shop, "second").wait_for_log("ready", within=60)
    killed = time.monotonic()
    first.signal_group(signal.SIGKILL)
    eventually(lambda: len(lines(shop, "started")) == 2, within=60)
    time_budget(time.monotonic() - killed, 2 + 5)


@pytest.mark.full
def test_worker_with_an_expired_lease_cannot_ack(
    server: FaultyRedis, project: Callable[..., Project], eventually: Callable[..., Any]
) -> None:
    shop = project(tasks=TASKS, environ={"BROKER": server.url, "LEASE": "1.5"})
    sleeper = worker(shop, "sleeper")
    send(shop, "held")
    eventually(lambda: lines(shop, "started"), within=60)
    sleeper.signal(signal.SIGSTOP)
    other = worker(shop, "other")
    eventually(lambda: len(lines(shop, "started")) >= 2, within=60)
    (shop.folder / "let-go").touch()
    sleeper.signal(signal.SIGCONT)
    sleeper.wait_for_log("late ack refused", within=60)
    eventually(lambda: left(server.url) == 0, within=60)
    send(shop, "after")
    eventually(lambda: keys(shop, "ended")["after"], within=60)
    assert sleeper.is_running()
    assert other.is_running()


def test_task_longer_than_the_lease_runs_once(
    server: FaultyRedis, project: Callable[..., Project], eventually: Callable[..., Any]
) -> None:
    shop = project(tasks=TASKS, environ={"BROKER": server.url, "LEASE": "5"})
    for running in [worker(shop, "one"), worker(shop, "two")]:
        running.wait_for_log("ready")
    send(shop, "long", 8.0)
    eventually(lambda: lines(shop, "ended"), within=60)
    assert keys(shop, "started") == {"long": 1}
    eventually(lambda: left(server.url) == 0, within=60)


@pytest.mark.full
def test_task_that_kills_its_worker_becomes_a_dead_letter(
    server: FaultyRedis, project: Callable[..., Project], eventually: Callable[..., Any]
) -> None:
    shop = project(tasks=TASKS, environ={"BROKER": server.url, "LEASE": "1"})
    script = "import shop_tasks as t; t.die.delay(); [t.run.delay(f'k{n}') for n in range(20)]"
    shop.run(sys.executable, "-c", script).check_returncode()
    for round_ in range(1, 6):
        worker(shop, f"round-{round_}").wait(within=60)
        assert len(lines(shop, "died")) == round_
    last = worker(shop, "last")
    eventually(lambda: set(keys(shop, "ended")) == {f"k{n}" for n in range(20)}, within=60)
    eventually(lambda: state(server.url, "celeriac.dead").ready == 1, within=60)
    assert len(lines(shop, "died")) == 5
    assert last.is_running()


@pytest.mark.parametrize("executor", ["solo", "prefork"])
@pytest.mark.full
def test_worker_recovers_after_the_server_is_killed_frozen_or_disconnected(
    executor: str,
    server: FaultyRedis,
    proxy: Proxy,
    project: Callable[..., Project],
    eventually: Callable[..., Any],
) -> None:
    shop = project(tasks=TASKS, environ={"BROKER": proxy.url})
    busy = worker(shop, "busy", "-P", executor, "-c", "2")
    sender = shop.start(sys.executable, "shop_tasks.py", "sender")

    def works_on() -> None:
        before = len(lines(shop, "ended"))
        eventually(lambda: len(lines(shop, "ended")) > before + 3, within=60)

    works_on()
    for fault in ("kill", "cut", "freeze", "cut", "kill"):
        if fault == "kill":
            server.kill()
            server.start()
        elif fault == "cut":
            proxy.cut()
        else:
            with server.frozen():
                time.sleep(6.0)  # Longer than the socket timeout.
        works_on()
    shop.write("enough", "")
    assert sender.wait(within=60) == 0
    eventually(lambda: left(server.url) == 0, within=60)
    assert set(keys(shop, "ok")) <= set(keys(shop, "ended"))
    assert max(keys(shop, "started").values()) == 1, "nobody died, so nothing runs twice"
    assert busy.is_running()


@pytest.mark.full
@pytest.mark.parametrize(
    "faults", [10, pytest.param(50, marks=[pytest.mark.soak, pytest.mark.timeout(3600)])]
)
def test_sending_and_consuming_resume_after_every_fault(
    faults: int,
    server: FaultyRedis,
    proxy: Proxy,
    project: Callable[..., Project],
    eventually: Callable[..., Any],
    record_property: Callable[[str, object], None],
    time_budget: Callable[[float, float], None],
) -> None:
    shop = project(tasks=TASKS, environ={"BROKER": proxy.url, "ANSWER": "1"})
    busy = worker(shop, "busy", "-P", "threads", "-c", "2")
    sender = shop.start(sys.executable, "shop_tasks.py", "sender")
    process = psutil.Process(busy.pid)

    def goes_on() -> float:
        """Wait until sends are taken and tasks have run anew; give how long that took, in seconds."""
        began, sent, ended = time.monotonic(), len(lines(shop, "ok")), len(lines(shop, "ended"))
        eventually(
            lambda: len(lines(shop, "ok")) > sent + 3 and len(lines(shop, "ended")) > ended + 3, within=60
        )
        return time.monotonic() - began

    goes_on()
    resumed, held = [], []
    for fault in range(faults):
        match ("kill", "cut", "freeze", "stall", "away")[fault % 5]:
            case "kill":
                server.kill()
                server.start()
            case "cut":
                proxy.cut()
            case "freeze":
                with server.frozen():
                    time.sleep(1.5)  # Longer than the socket timeout.
            case "stall":
                with proxy.stalled():
                    time.sleep(1.5)
            case "away":
                server.kill()
                time.sleep(1.5)
                server.start()
        resumed.append(goes_on())
        held.append((process.num_fds(), process.memory_info().rss))
    shop.write("enough", "")
    assert sender.wait(within=60) == 0
    eventually(lambda: left(server.url) == 0, within=60)
    assert busy.is_running()
    accepted, ended = keys(shop, "ok"), keys(shop, "ended")
    assert set(accepted) <= set(ended), f"lost: {sorted(set(accepted) - set(ended))[:5]}"
    assert max(keys(shop, "started").values()) == 1, "nobody died, so nothing runs twice"
    longest = max(map(float, lines(shop, "took")))
    time_budget(longest, 20)  # kombu makes three attempts, each with a connect and a read timeout.
    early, late = held[4], held[-1]
    assert late[0] <= early[0] + 4, "file descriptors pile up"
    assert late[1] <= early[1] + 16_000_000, "memory piles up"
    figures = {
        "faults": faults,
        "accepted": len(accepted),
        "refused": len(lines(shop, "refused")),
        "lost": 0,
        "run_again": 0,
        "longest_send_s": longest,
        "longest_until_it_goes_on_s": round(max(resumed), 2),
        "descriptors": [early[0], late[0]],
        "rss_mib": [round(early[1] / 2**20, 1), round(late[1] / 2**20, 1)],
    }
    for figure, value in figures.items():
        record_property(figure, value)


@pytest.mark.parametrize("every", [1, 3], ids=["sent by script", "sent by transaction"])
def test_send_retried_after_a_lost_reply_is_deduplicated(
    server: FaultyRedis, proxy: Proxy, every: int
) -> None:
    retry = {"retry": True, "retry_policy": {"max_retries": 3, "interval_start": 0.0}}
    with Connection(proxy.url, transport=TRANSPORT) as connection:
        producer = connection.Producer()
        for number in range(1, 20 * every + 1):
            if number % every == 0:
                proxy.lose_reply_to(b'"delivery_tag"')
            producer.publish(number, routing_key="jobs", declare=[JOBS], priority=0, **retry)
    assert proxy.lost == 20
    with Redis.from_url(server.url) as client:
        assert client.llen("jobs") == 20 * every


def test_batch_resent_after_a_lost_reply_is_deduplicated(server: FaultyRedis, proxy: Proxy) -> None:
    with Connection(proxy.url, transport=TRANSPORT) as connection:
        channel = connection.default_channel
        batch = [
            channel.build_outgoing_message(
                channel.prepare_message(str(number), properties={"delivery_mode": 2}), "", "jobs"
            )
            for number in range(5)
        ]
        proxy.lose_reply_to(b"EVAL")
        with pytest.raises(BrokerUnavailable, match="BROKER-030"):
            channel._sender.send(batch)
        channel._sender.send(batch)
    with Redis.from_url(server.url) as client:
        assert client.llen("jobs") == 5


@pytest.mark.parametrize("rounds", [10, pytest.param(200, marks=pytest.mark.soak)])
def test_message_is_delivered_although_the_fetch_reply_was_lost(
    rounds: int, server: FaultyRedis, proxy: Proxy
) -> None:
    with (
        Connection(server.url, transport=TRANSPORT) as direct,
        Connection(proxy.url, transport=TRANSPORT, transport_options={"lease": 30}) as connection,
    ):
        got: list[int] = []
        consumer = connection.Consumer(
            [JOBS], callbacks=[lambda body, message: (got.append(body), message.ack())]
        )
        consumer.qos(prefetch_count=4)
        with consumer:
            for number in range(rounds):
                proxy.lose_reply_to(b"EVAL")
                direct.Producer().publish(number, routing_key="jobs", declare=[JOBS])
                deadline = time.monotonic() + 60
                while number not in got:
                    assert time.monotonic() < deadline
                    try:
                        connection.drain_events(timeout=0.2)
                    except TimeoutError:
                        continue
    assert sorted(got) == list(range(rounds))
    assert left_of(server.url, "jobs") == 0


@pytest.mark.skipif(not hasattr(Producer, "batch"), reason="kombu has batches since 5.7")
def test_messages_keep_their_order_when_the_fetch_reply_is_lost(server: FaultyRedis, proxy: Proxy) -> None:
    with (
        Connection(server.url, transport=TRANSPORT) as direct,
        Connection(proxy.url, transport=TRANSPORT, transport_options={"lease": 30}) as connection,
    ):
        got: list[int] = []
        consumer = connection.Consumer([JOBS], callbacks=[lambda body, message: got.append(body)])
        producer = direct.Producer()

        def read(count: int) -> None:
            deadline = time.monotonic() + 60
            while len(got) < count and time.monotonic() < deadline:
                with suppress(TimeoutError):
                    connection.drain_events(timeout=0.2)

        with consumer:
            producer.publish(0, routing_key="jobs", declare=[JOBS])
            read(1)  # from now on the server knows the script
            with producer.batch():
                for number in range(1, 400):
                    producer.publish(number, routing_key="jobs", declare=[JOBS])
            proxy.lose_reply_to(FETCH.sha)
            read(400)
    assert proxy.lost
    assert got == list(range(400))


@pytest.mark.skipif(not hasattr(Producer, "batch"), reason="kombu has batches since 5.7")
def test_a_fetch_does_not_overtake_a_stalled_batch_that_is_being_requeued(
    server: FaultyRedis, monkeypatch
) -> None:
    requeue, is_requeueing = RedisDeliverer._requeue_messages, threading.Event()

    def requeue_slowly(deliverer, items) -> None:
        is_requeueing.set()
        time.sleep(0.3)
        requeue(deliverer, items)

    monkeypatch.setattr(RedisDeliverer, "_requeue_messages", requeue_slowly)
    with Connection(server.url, transport=TRANSPORT) as connection:
        producer = connection.Producer()
        with producer.batch():
            for number in range(2 * BATCH_MAX):
                producer.publish(number, routing_key="jobs", declare=[JOBS])
        got: list[int] = []

        def receive(body, message) -> None:
            got.append(body)
            if body == 0:
                assert is_requeueing.wait(30)

        with connection.Consumer([JOBS], callbacks=[receive]):
            while len(got) < 2 * BATCH_MAX:
                connection.drain_events(timeout=30)
    assert got == list(range(2 * BATCH_MAX))


@pytest.mark.full
def test_a_message_too_large_to_be_fetched_in_time_is_delivered_once(server: FaultyRedis) -> None:
    options = {"socket_timeout": 0.25, "lease": 30}
    with (
        Connection(server.url, transport=TRANSPORT) as sending,
        Connection(server.url, transport=TRANSPORT, transport_options=options) as connection,
        Redis.from_url(server.url) as asking,
    ):
        sending.Producer().publish(b"x" * (64 << 20), routing_key="jobs", declare=[JOBS])
        got: list[int] = []
        asking.config_resetstat()
        with connection.Consumer(
            [JOBS], on_message=lambda message: (got.append(len(message.body)), message.ack())
        ):
            deadline = time.monotonic() + 60
            while not got:
                assert time.monotonic() < deadline
                try:
                    connection.drain_events(timeout=0.2)
                except TimeoutError:
                    continue
        assert got == [64 << 20]
        assert asking.info("commandstats")["cmdstat_rpop"]["calls"] < 10, "it was fetched again and again"
    assert left_of(server.url, "jobs") == 0


def test_fetch_stops_at_the_message_that_exceeds_its_size_limit(server: FaultyRedis) -> None:
    with Connection(server.url, transport=TRANSPORT) as connection:
        for size in (10, 10, 3 << 20, 3 << 20, 3 << 20):
            connection.Producer().publish(b"x" * size, routing_key="jobs", declare=[JOBS])
        channel = connection.default_channel
        channel.connection.take_lease(channel).register_queue("jobs")
        taken = [
            [
                len(each.raw) > 1000
                for each in channel._delivery.fetch_messages_and_send_acks(["jobs"], [], 256)
            ]
            for _ in range(4)
        ]
        assert taken == [[False, False, True], [True], [True], []]


def left_of(url: str, queue: str) -> int:
    found = state(url, queue)
    return found.ready + found.delayed + found.unacked


def test_send_to_a_frozen_server_times_out(server: FaultyRedis, time_budget) -> None:
    options = {"socket_timeout": 1.0, "socket_connect_timeout": 1.0}
    with Connection(server.url, transport=TRANSPORT, transport_options=options) as connection:
        producer = connection.Producer()
        producer.publish("before", routing_key="jobs", declare=[JOBS], retry=True)
        with server.frozen():
            began = time.monotonic()
            with pytest.raises(Exception, match="BROKER-030 Redis is unavailable"):
                producer.publish("during", routing_key="jobs", retry=False)
            time_budget(time.monotonic() - began, 5)
        producer.publish("after", routing_key="jobs", retry=True)


def test_full_server_rejects_sends_and_can_be_drained(server: FaultyRedis) -> None:
    with Redis.from_url(server.url) as client, Connection(server.url, transport=TRANSPORT) as connection:
        producer = connection.Producer()
        used = client.info("memory")["used_memory"]
        client.config_set("maxmemory", used + 3_000_000)
        accepted = 0
        with pytest.raises(Exception, match="BROKER-031 Redis has no memory left"):
            for _ in range(1000):
                producer.publish("x" * 20_000, routing_key="jobs", declare=[JOBS], retry=False)
                accepted += 1
        got: list[str] = []
        consumer = connection.Consumer(
            [JOBS], callbacks=[lambda body, message: (got.append(body), message.ack())]
        )
        with consumer:
            deadline = time.monotonic() + 60
            while len(got) < accepted and time.monotonic() < deadline:
                try:
                    connection.drain_events(timeout=0.5)
                except TimeoutError:
                    continue
        assert len(got) == accepted > 20
        producer.publish("again", routing_key="jobs", retry=False)


def test_scripts_are_reloaded_after_script_flush(server: FaultyRedis) -> None:
    with Redis.from_url(server.url) as client, Connection(server.url, transport=TRANSPORT) as connection:
        for number in range(5):
            client.script_flush()
            connection.Producer().publish(number, routing_key="jobs", declare=[JOBS])
            message = JOBS(connection.default_channel).get()
            assert message is not None
            assert message.decode() == number
            client.script_flush()
            message.ack()


def test_consumer_registers_again_after_flushall(server: FaultyRedis) -> None:
    with (
        Redis.from_url(server.url) as client,
        Connection(server.url, transport=TRANSPORT, transport_options={"lease": 1}) as connection,
    ):
        got: list[str] = []
        consumer = connection.Consumer(
            [JOBS], callbacks=[lambda body, message: (got.append(body), message.ack())]
        )
        with consumer:
            client.flushall()
            connection.clone().Producer().publish("after", routing_key="jobs")
            deadline = time.monotonic() + 60
            while not got and time.monotonic() < deadline:
                try:
                    connection.drain_events(timeout=0.5)
                except TimeoutError:
                    continue
    assert got == ["after"]
