"""Late requests, silent connections and wrong clocks between one client and Redis."""

import gc
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from typing import Any

import pytest
from celery import chain, chord, group
from celery.exceptions import BackendGetMetaError
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.result import GroupResult
from kombu import Connection, Exchange, Queue
from kombu.asynchronous import Hub
from redis import Redis

from celeriac import Plan, create_app
from celeriac.connections.redis import open_redis
from celeriac.errors import BrokerUnavailable, ResultsUnavailable
from celeriac.internals.redis_connection import create_unpooled_connection, socket_of_connection
from celeriac.system.clock import Clock
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.redis.scripts import FETCH
from faults.network_proxy import NetworkLink
from support.messages import take_all
from support.waiting import eventually

pytestmark = pytest.mark.sampled(one_in=3)

JOBS = Queue("jobs", routing_key="jobs")
DELAYED = "celeriac:{jobs}:delayed"


@pytest.fixture
def client(redis_server) -> Iterator[Redis]:
    redis_server.flush()
    with Redis.from_url(redis_server.url) as opened:
        yield opened


@pytest.fixture
def link(redis_server, client) -> Iterator[NetworkLink]:
    with NetworkLink(redis_server.url) as opened:
        yield opened
        # A collected result unsubscribes, and would keep retrying once the link has closed.
        gc.collect()


@pytest.fixture
def connect(redis_server, link) -> Iterator[Callable[..., Connection]]:
    """Open a connection, by default a direct one. `skew_s` is the error of its wall clock."""
    with ExitStack() as stack:

        def open_connection(url: str = redis_server.url, skew_s: float = 0, **options: Any) -> Connection:
            location, transport = to_kombu_url_and_transport(url)
            options |= {"clock": Clock(lambda: time.time() + skew_s), "lease": 600}
            return stack.enter_context(Connection(location, transport=transport, transport_options=options))

        yield open_connection


def consume(connection: Connection, queue: Queue = JOBS, **options: Any) -> list[Any]:
    received: list[Any] = []
    connection.Consumer([queue], on_message=received.append, **options).consume()
    return received


def drain(connection: Connection) -> bool:
    with suppress(TimeoutError):
        connection.drain_events(timeout=0.05)
    return True


def send(connection: Connection, body: Any, due_in_s: float | None = None, **options: Any) -> None:
    now = connection.transport.clock.wall()
    headers = {} if due_in_s is None else {"eta": datetime.fromtimestamp(now + due_in_s, UTC).isoformat()}
    connection.Producer().publish(body, routing_key="jobs", declare=[JOBS], headers=headers, **options)


def tracking_clients(client: Redis) -> set[str]:
    """Return the ids of the connections that fetch."""
    return {each["id"] for each in client.client_list() if "t" in each["flags"]}


def test_fetch_that_arrives_after_its_timeout_takes_no_message(connect, link, client):
    of_other_tests = tracking_clients(client)
    channel = connect(link.url, socket_timeout=1).default_channel
    assert channel.basic_get("jobs") is None
    old_connections = tracking_clients(client) - of_other_tests
    assert old_connections
    link.delay_requests()
    with pytest.raises(BrokerUnavailable):
        channel.basic_get("jobs")

    def fetches_nothing() -> bool:
        with suppress(BrokerUnavailable):
            return channel.basic_get("jobs") is None
        return False

    eventually(fetches_nothing)
    send(connect(), "task")
    link.heal()
    eventually(lambda: not link.has_undelivered_requests)
    # The server closes the old connection once it has run the fetch.
    eventually(lambda: old_connections.isdisjoint(tracking_clients(client)))

    assert client.llen("jobs") == 1


def test_message_is_not_delivered_while_its_requeue_may_still_arrive(connect, link, monkeypatch):
    monkeypatch.setattr("celeriac.transports.delivery._STALLED_BATCH_S", 3600.0)
    sender, worker = connect(), connect(link.url, socket_timeout=1)
    for number in range(2):
        send(sender, number)
    received = consume(worker, prefetch_count=1)
    worker.default_channel._delivery._batch_size = 2
    eventually(lambda: drain(worker) and received)
    assert worker.default_channel.prefetched_count == 1

    link.delay_requests()
    worker.default_channel.requeue_prefetched_messages()
    received[0].ack()
    eventually(lambda: drain(worker) and len(received) == 2)
    link.heal()
    eventually(lambda: not link.has_undelivered_requests)
    received[1].ack()
    send(sender, 2)
    eventually(lambda: drain(worker) and len(received) == 3)

    assert [message.payload for message in received] == [0, 1, 2]


@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_broadcasts_resume_after_the_subscription_goes_silent(connect, link, monkeypatch, prefix):
    monkeypatch.setattr("celeriac.connections.redis_subscriber.PING_AFTER_S", 0.2)
    news = Exchange("news", "fanout")
    worker = connect(link.url, socket_timeout=1, global_keyprefix=prefix)
    received = consume(worker, Queue("listener", news), no_ack=True)
    producer = connect(global_keyprefix=prefix).Producer(exchange=news)

    link.forget()

    eventually(lambda: (producer.publish("hello"), drain(worker)) and received)


def test_event_loop_watches_new_sockets_that_have_the_descriptors_of_closed_ones(connect):
    worker, news = connect(), Exchange("news", "fanout")
    consume(worker)
    consume(worker, Queue("listener", news), no_ack=True)
    channel, server = worker.default_channel, worker.transport.lease.server
    with closing(Hub()) as hub:
        worker.register_with_event_loop(hub)

        def reconnect_within_one_tick() -> None:
            channel.broadcasts.close()
            server.close()
            channel.broadcasts.subscribe_to_fanout_queues()
            channel.request_fetch()
            for callback in hub.on_tick:
                callback()

        # The first time fills any lower descriptors that are free.
        for _ in range(2):
            reconnect_within_one_tick()
        sender = connect()
        send(sender, "task")
        sender.Producer(exchange=news).publish("hello")

        expected = {server.notifier.socket.fileno(), channel.broadcasts.socket.fileno()}
        eventually(lambda: expected <= {descriptor for descriptor, _ in hub.poller.poll(0)})
        worker.transport.unregister_from_event_loop(worker, hub)


@pytest.mark.parametrize(("sender_skew_s", "worker_skew_s"), [(600, 600), (600, 0), (-600, 0), (0, -600)])
def test_delay_is_measured_by_the_server(connect, client, sender_skew_s, worker_skew_s):
    sender, worker = connect(skew_s=sender_skew_s), connect(skew_s=worker_skew_s)
    sent_at = time.time()
    send(sender, "later", due_in_s=300)
    [(_, due_ms)] = client.zrange(DELAYED, 0, -1, withscores=True)
    assert sent_at + 299 <= due_ms / 1000 <= time.time() + 301

    send(sender, "soon", due_in_s=0.2)
    received = consume(worker)
    eventually(lambda: drain(worker) and received)

    assert [message.payload for message in received] == ["soon"]
    assert received[0].delivery_info.get("due_in_s") == (0 if sender_skew_s > worker_skew_s else None)


def test_worker_whose_clock_is_ahead_does_not_spin(connect, monkeypatch):
    worker = connect(skew_s=600)
    send(connect(), "later", due_in_s=300)
    consume(worker)
    server, scripts = worker.transport.lease.server, []
    run = server.run_script
    monkeypatch.setattr(
        server, "run_script", lambda *call, **more: (scripts.append(call[0]), run(*call, **more))[1]
    )

    started_at = time.monotonic()
    for _ in range(5):
        drain(worker)

    assert 1 <= scripts.count(FETCH) <= 5 + time.monotonic() - started_at


def test_message_that_was_made_ready_early_is_delayed_again(connect, client):
    sender, worker = connect(), connect()
    send(sender, "later", due_in_s=300)
    assert sender.default_channel.make_delayed_messages_ready("jobs", 10) == 1

    assert worker.default_channel.basic_get("jobs") is None
    assert client.zcard(DELAYED) == 1


@pytest.mark.parametrize(("sender_skew_s", "worker_skew_s"), [(-600, 0), (0, 600)])
def test_wrong_clock_does_not_expire_a_message(connect, sender_skew_s, worker_skew_s):
    send(connect(skew_s=sender_skew_s), "task", expiration=300)

    assert connect(skew_s=worker_skew_s).default_channel.basic_get("jobs").payload == "task"


@pytest.mark.parametrize("kind", ["single", "group", "chain"])
def test_wait_times_out_during_a_cut_and_works_after_it(link, tmp_path, time_budget, kind):
    app = create_app(Plan(broker=link.url, folder=tmp_path))
    # Without the caller's deadline, the first read would outlast the test.
    app.conf.redis_socket_timeout = 3600
    result = app.AsyncResult("last", parent=app.AsyncResult("first") if kind == "chain" else None)
    assert result.state == "PENDING"
    awaited = GroupResult("group", [result], app=app) if kind == "group" else result

    link.cut()
    started_at = time.monotonic()
    with pytest.raises(ResultTimeoutError):
        awaited.get(timeout=1)
    time_budget(time.monotonic() - started_at, 2)
    link.heal()

    app.backend.store_result("last", 5, "SUCCESS")
    assert awaited.get(timeout=60) == ([5] if kind == "group" else 5)


def test_reading_a_state_gives_up_during_a_cut(link, tmp_path, monkeypatch):
    monkeypatch.setattr("celeriac.backends.base._READ_TIMEOUT_S", 0.5)
    app = create_app(Plan(broker=link.url, folder=tmp_path))
    app.conf.redis_socket_timeout = 3600

    link.cut()

    with pytest.raises(BackendGetMetaError):
        _ = app.AsyncResult("task").state


@pytest.mark.parametrize("is_nested", [False, True])
def test_sending_a_chord_gives_up_if_the_result_backend_is_silent(link, tmp_path, monkeypatch, is_nested):
    monkeypatch.setattr("celeriac.backends.base._READ_TIMEOUT_S", 0.5)
    app = create_app(Plan(results=link.url, folder=tmp_path))
    app.conf.redis_socket_timeout = 3600
    step = app.signature("step")
    member = chain(step.clone(), group(step.clone(), step.clone())) if is_nested else step.clone()

    link.cut()

    with pytest.raises(ResultsUnavailable):
        chord([step.clone(), member], step.clone(), app=app).apply_async()
    assert take_all(app) == []


def test_connections_of_every_role_send_keepalives(connect, redis_server, tmp_path):
    app = create_app(Plan(broker=redis_server.url, folder=tmp_path))
    pools = [
        connect().default_channel.make_pool(),
        app.backend.client.connection_pool,
        open_redis(redis_server.url).connection_pool,
    ]
    for connection in map(create_unpooled_connection, pools):
        connection.connect()
        sock = socket_of_connection(connection)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == 5
        connection.disconnect()
