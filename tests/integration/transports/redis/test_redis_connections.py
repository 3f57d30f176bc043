"""Connecting to Redis through a Unix socket, as a restricted user, and through Sentinel."""

import os
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
from celery import Celery
from kombu import Connection, Queue
from redis import Redis, RedisError
from redis.sentinel import MasterNotFoundError, Sentinel

import celeriac
from celeriac.backends.redis.backend import SentinelBackend
from celeriac.connections.redis import open_redis
from celeriac.connections.redis_scripts import ScriptRunner
from celeriac.connections.scripts import LuaScript
from celeriac.errors import BrokerError, BrokerUnavailable
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.redis import delivery
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.keys import KeyNames
from faults.redis_faults import FaultyRedis
from servers.redis_server import free_port
from support.loops import stopping_endless_loops
from support.waiting import eventually

JOBS = Queue("jobs", routing_key="jobs")
#: what docs/how-to/redis.md says a user must be allowed
RIGHTS = "~* &* +@read +@write +@pubsub +@scripting +@transaction +@connection +time"


@contextmanager
def started(folder: Path, *options: str) -> Iterator[FaultyRedis]:
    folder.mkdir()
    server = FaultyRedis(folder, *options)
    try:
        yield server
    finally:
        server.kill()


def connect(url: str, **options: Any) -> Connection:
    located = to_kombu_url_and_transport(url)
    assert located is not None
    return Connection(located.url, transport=located.transport, transport_options=options)


def goes_through(connection: Connection, body: str, within: float = 60.0) -> None:
    """Send a message to an idle consumer, and check that it arrives."""
    got: list[str] = []
    consumer = connection.Consumer(
        [JOBS], callbacks=[lambda said, message: (got.append(said), message.ack())]
    )
    with consumer:
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.1)
        connection.clone().Producer().publish(body, routing_key="jobs", declare=[JOBS])
        deadline = time.monotonic() + within
        while body not in got and time.monotonic() < deadline:
            try:
                connection.drain_events(timeout=0.5)
            except TimeoutError:
                continue
    assert body in got


def test_broker_connects_over_a_unix_socket(tmp_path: Path) -> None:
    path = tmp_path / "server" / "redis.sock"
    with (
        started(tmp_path / "server", "--unixsocket", str(path)),
        connect(f"redis+socket://{path}") as connection,
    ):
        goes_through(connection, "by a socket")


def test_plan_can_use_a_unix_socket(tmp_path: Path) -> None:
    path = tmp_path / "server" / "redis.sock"
    with started(tmp_path / "server", "--unixsocket", str(path)):
        plan = celeriac.Plan(broker=f"redis+socket://{path}", folder=tmp_path)
        app = celeriac.adopt(Celery("t", set_as_current=False), plan)
        app.send_task("anything")
        with Redis(unix_socket_path=str(path)) as client:
            assert client.llen("celery") == 1


def test_documented_acl_is_sufficient(tmp_path: Path) -> None:
    with started(tmp_path / "server") as server:
        with Redis.from_url(server.url) as client:
            client.execute_command("ACL", "SETUSER", "shop", "on", ">secret", *RIGHTS.split())
        with connect(f"redis://shop:secret@127.0.0.1:{server.port}/0") as connection:
            goes_through(connection, "by a user of its own")
            assert connection.default_channel.connection.lease.server.supports_client_tracking


def test_consumer_polls_without_permission_for_client_tracking(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with started(tmp_path / "server") as server:
        with Redis.from_url(server.url) as client:
            client.execute_command(
                "ACL", "SETUSER", "shop", "on", ">secret", *RIGHTS.split(), "-client|tracking"
            )
        with connect(f"redis://shop:secret@127.0.0.1:{server.port}/0") as connection:
            goes_through(connection, "found by looking", within=60.0)
        assert any(record.event == "broker.no_bell" for record in caplog.records if hasattr(record, "event"))


def test_polling_slows_down_until_a_message_or_a_queue_is_added(tmp_path: Path, monkeypatch: Any) -> None:
    clock = Mock(**{"monotonic.return_value": 100.0})
    monkeypatch.setattr(delivery, "time", clock)
    with started(tmp_path / "server") as server:
        with Redis.from_url(server.url) as client:
            client.execute_command("ACL", "SETUSER", "default", "-client|tracking")
        with connect(server.url) as connection, connection.Consumer([JOBS], callbacks=[Mock()]) as consumer:

            def interval_after(seconds: float) -> float:
                clock.monotonic.return_value += seconds
                consumer.channel.request_fetch()
                consumer.channel.deliver_available_messages()
                return consumer.channel.poll_interval_s

            assert [interval_after(seconds) for seconds in (0, 2, 3600)] == [0.05, 0.2, 0.5]
            connection.Producer().publish("wakes it", routing_key="jobs")
            assert [interval_after(seconds) for seconds in (0, 3600)] == [0.05, 0.5]
            # A wait that was interrupted must not begin a whole interval again.
            for elapsed_s, left_s in ((0.0, 0.5), (0.4, 0.1)):
                later = Mock(**{"monotonic.return_value": consumer.channel._delivery._polled_at + elapsed_s})
                with monkeypatch.context() as patch:
                    patch.setattr("celeriac.transports.delivery.time", later)
                    assert consumer.channel.seconds_until_poll == pytest.approx(left_s)
            consumer.add_queue(Queue("other"))
            consumer.consume()
            assert interval_after(0) == 0.05


def test_wrong_password_is_reported(tmp_path: Path) -> None:
    with started(tmp_path / "server") as server:
        with Redis.from_url(server.url) as client:
            client.config_set("requirepass", "right")
        connection = connect(f"redis://:wrong@127.0.0.1:{server.port}/0")
        with pytest.raises(Exception, match=r"(?i)invalid (username|password)|WRONGPASS"):
            connection.connect()
        connection.release()


def test_missing_scripting_permission_is_a_coded_error(tmp_path: Path) -> None:
    with started(tmp_path / "server") as server:
        with Redis.from_url(server.url) as client:
            client.execute_command("ACL", "SETUSER", "shop", "on", ">secret", *RIGHTS.split(), "-@scripting")
        with (
            connect(f"redis://shop:secret@127.0.0.1:{server.port}/0") as connection,
            pytest.raises(BrokerUnavailable, match=r"BROKER-032 Redis refuses this user"),
        ):
            connection.default_channel.queue_declare("jobs")


class Watched:
    """Two servers, one the other's replica, and the Sentinel that watches them.

    url: of the Sentinel.
    """

    def __init__(self, port: int, servers: list[FaultyRedis]) -> None:
        self.url = f"sentinel://127.0.0.1:{port}/0"
        self._servers = {server.port: server for server in servers}
        self._asked = Sentinel([("127.0.0.1", port)], socket_timeout=1.0)

    @property
    def master(self) -> FaultyRedis:
        """The one that leads now, as the Sentinel has it."""
        return self._servers[self._asked.discover_master("shop")[1]]

    def has_replica(self) -> bool:
        """Return whether the Sentinel knows a replica that has synchronized with the master."""
        try:
            return any(
                _is_replicating(self._servers[port]) for _, port in self._asked.discover_slaves("shop")
            )
        except MasterNotFoundError, OSError, RedisError:
            return False


@pytest.fixture
def watched(tmp_path: Path, eventually: Callable[..., Any]) -> Iterator[Watched]:
    options = ("--repl-diskless-sync-delay", "0")
    with started(tmp_path / "master", *options) as master, started(tmp_path / "replica", *options) as replica:
        with Redis.from_url(replica.url) as client:
            client.replicaof("127.0.0.1", master.port)
        # A Sentinel that finds no replica at its start looks again only after 10 s.
        eventually(lambda: _is_replicating(replica))
        port = free_port()
        folder = tmp_path / "sentinel"
        folder.mkdir()
        # After a failover, Sentinel can take over a second to connect to the new master. If down-after-milliseconds
        # is not well above that, it declares the new master down and fails back.
        (folder / "sentinel.conf").write_text(
            f"port {port}\nbind 127.0.0.1\ndir {folder}\nsentinel monitor shop 127.0.0.1 {master.port} 1\n"
            "sentinel down-after-milliseconds shop 5000\nsentinel failover-timeout shop 3000\n"
        )
        program = shutil.which("redis-server")
        assert program is not None
        process = subprocess.Popen(
            [program, str(folder / "sentinel.conf"), "--sentinel", "--logfile", str(folder / "log")],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            made = Watched(port, [master, replica])
            eventually(made.has_replica, within=60)
            yield made
        finally:
            process.kill()
            process.wait()


def test_send_waits_for_a_replica_and_its_retry_is_deduplicated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica_timeout_ms = "celeriac.transports.redis.client._REPLICA_TIMEOUT_MS"
    monkeypatch.setattr(replica_timeout_ms, 50_000)
    with (
        started(tmp_path / "master", "--repl-diskless-sync-delay", "0") as master,
        started(tmp_path / "replica", "--replicaof", f"127.0.0.1 {master.port}") as replica,
        Redis.from_url(master.url) as client,
        connect(master.url, wait_replicas=1, socket_timeout=60) as sender,
    ):
        eventually(lambda: client.wait(1, 100) == 1)
        sender.Producer().publish("first", routing_key="jobs", declare=[JOBS])
        with Redis.from_url(replica.url) as copy:
            assert copy.llen("jobs") == 1
        channel = sender.default_channel
        message = channel.prepare_message("second", properties={"delivery_mode": 2})
        with replica.frozen(), monkeypatch.context() as impatient:
            impatient.setattr(replica_timeout_ms, 100)
            for _ in range(2):
                with pytest.raises(BrokerUnavailable, match="BROKER-037 0 of 1 replicas"):
                    channel.basic_publish(message, "", "jobs")
                channel._server.disconnect()
        channel.basic_publish(message, "", "jobs")
        assert client.llen("jobs") == 2


@pytest.mark.parametrize("value", ["1", -1, True, 1.5])
def test_invalid_wait_replicas_is_refused(value: object) -> None:
    with pytest.raises(BrokerError, match="BROKER-038"):
        connect("redis://127.0.0.1:1/0", wait_replicas=value).connect()


def test_consumer_survives_a_sentinel_failover(watched: Watched) -> None:
    got: list[str] = []
    url, master = watched.url, watched.master
    with connect(url, master_name="shop", lease=2) as connection, connect(url, master_name="shop") as sender:
        consumer = connection.Consumer(
            [JOBS], callbacks=[lambda said, message: (got.append(said), message.ack())]
        )
        with consumer:

            def comes(body: str) -> None:
                deadline = time.monotonic() + 60
                sent = False
                while body not in got:
                    assert time.monotonic() < deadline
                    if not sent:
                        try:
                            sender.Producer().publish(body, routing_key="jobs", declare=[JOBS], retry=False)
                            sent = True
                        except Exception:  # the new master is not found yet
                            time.sleep(0.2)
                    try:
                        connection.drain_events(timeout=0.2)
                    except TimeoutError:
                        continue

            comes("before")
            master.kill()
            comes("after")
        master.start()
    # A failover can lose an acknowledgement, which repeats the message.
    assert list(dict.fromkeys(got)) == ["before", "after"]


@pytest.fixture
def deaf() -> Iterator[tuple[int, list[int]]]:
    """A port that closes every connection, and a list with an entry for each connection."""
    tried: list[int] = []
    with socket.create_server(("127.0.0.1", 0)) as server:

        def hang_up() -> None:
            with suppress(OSError):
                while True:
                    caller, (_, port) = server.accept()
                    tried.append(port)
                    caller.close()

        thread = threading.Thread(target=hang_up)
        thread.start()
        yield server.getsockname()[1], tried
        server.shutdown(socket.SHUT_RDWR)
        thread.join()


def test_unavailable_sentinel_is_tried_once_before_the_next(
    watched: Watched, deaf: tuple[int, list[int]]
) -> None:
    port, tried = deaf
    with connect(f"sentinel://127.0.0.1:{port}/0;{watched.url}", master_name="shop") as sender:
        sender.Producer().publish("hello", routing_key="jobs", declare=[JOBS])
    discoveries = len(tried)
    backend = SentinelBackend(
        app=Celery(set_as_current=False),
        url=f"sentinel://127.0.0.1:{port}/0;{watched.url}",
    )
    backend.app.conf.result_backend_transport_options = {"master_name": "shop"}
    backend.store_result("a", 1, "SUCCESS")
    assert backend.get_result("a") == 1
    assert 1 <= discoveries <= 2  # the sending connection; a second one where the first is in use
    assert 1 <= len(tried) - discoveries <= 2


@pytest.mark.parametrize("wait_replicas", [0, 1])
@pytest.mark.parametrize("fault", ["the master is killed", "the master stands still"])
@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param(1, marks=pytest.mark.timeout(400)),
        pytest.param(10, marks=[pytest.mark.soak, pytest.mark.timeout(1800)]),
    ],
)
@pytest.mark.full
def test_tasks_that_failovers_lose_are_counted_and_crash_no_process(
    fault: str,
    rounds: int,
    wait_replicas: int,
    watched: Watched,
    eventually: Callable[..., Any],
    record_property: Callable[[str, object], None],
    request: pytest.FixtureRequest,
) -> None:
    """Redis replicates asynchronously: what it confirmed just before may be lost, unless a replica was waited for."""
    options = {"master_name": "shop", "lease": 2, "socket_timeout": 1.0, "socket_connect_timeout": 1.0}
    accepted: dict[str, float] = {}
    got: Counter[str] = Counter()
    enough = threading.Event()

    def send() -> None:
        number = 0
        with connect(watched.url, **options, wait_replicas=wait_replicas) as sender:
            while not enough.wait(0.005):
                number += 1
                try:
                    sender.Producer().publish(str(number), routing_key="jobs", declare=[JOBS], retry=False)
                except Exception:  # the new master is not found yet
                    continue
                accepted[str(number)] = time.monotonic()

    def take(said: str, message: Any) -> None:
        got[said] += 1
        message.ack()

    sending = threading.Thread(target=send)
    faults: list[tuple[float, float]] = []
    with connect(watched.url, **options) as connection, connection.Consumer([JOBS], callbacks=[take]):

        def drain(until: Callable[[], bool]) -> None:
            deadline = time.monotonic() + 60
            while not until():
                assert time.monotonic() < deadline
                try:
                    connection.drain_events(timeout=0.2)
                except TimeoutError:
                    continue

        sending.start()
        request.addfinalizer(enough.set)
        for _ in range(rounds):
            seen = len(got)
            drain(lambda seen=seen: len(got) > seen + 50)
            eventually(watched.has_replica, within=60)
            master = watched.master
            began = time.monotonic()
            if fault == "the master is killed":
                master.kill()
            else:
                os.kill(master.pid, signal.SIGSTOP)
            drain(lambda master=master: _leads_another(watched, master))
            promoted = time.monotonic()
            if fault == "the master is killed":
                master.start()
            else:
                os.kill(master.pid, signal.SIGCONT)
            drain(lambda since=promoted: any(accepted[key] > since for key in tuple(got) if key in accepted))
            # Until it has been told to follow, the old master may take messages that nobody will see.
            # Sentinel does nothing for 30 s after its clock has jumped, as it does on a machine that pauses.
            eventually(watched.has_replica, within=150)
            faults.append((began, time.monotonic()))
        enough.set()
        sending.join()
        last = max(accepted, key=lambda key: accepted[key])
        drain(lambda: last in got)
        drain(lambda: _is_empty(watched))
    lost = sorted(set(accepted) - set(got))
    outside = [key for key in lost if not any(a - 1 < accepted[key] <= b + 1 for a, b in faults)]
    assert outside == [], "what was confirmed a second before a failover, or after it, is not lost"
    figures = {
        "failovers": rounds,
        "accepted": len(accepted),
        "lost": len(lost),
        "run_again": sum(count - 1 for count in got.values()),
        "longest_failover_s": round(max(b - a for a, b in faults), 1),
    }
    for figure, value in figures.items():
        record_property(figure, value)


def _leads_another(watched: Watched, master: FaultyRedis) -> bool:
    try:
        return watched.master is not master
    except RedisError, OSError:
        return False


def _is_replicating(server: FaultyRedis) -> bool:
    try:
        with Redis.from_url(server.url, socket_timeout=1.0) as client:
            return client.info("replication").get("master_link_status") == "up"
    except RedisError, OSError:
        return False


def _is_empty(watched: Watched) -> bool:
    with Redis.from_url(watched.master.url) as client:
        return not any(client.llen(key) for key in KeyNames().priority_list_keys("jobs"))


def test_script_runs_after_the_server_closes_the_connection(tmp_path: Path) -> None:
    with started(tmp_path / "redis") as server:
        client = open_redis(server.url)
        runner, script = ScriptRunner(client.connection_pool), LuaScript("return ARGV[1]")
        assert runner.run(script, ["key"], ["first"]) == b"first"
        client.client_kill_filter(_type="normal", skipme=True)
        assert runner.run(script, ["key"], ["second"]) == b"second"
        client.script_flush()
        assert runner.run(script, ["key"], ["third"]) == b"third"
        runner.disconnect()
        eventually(lambda: len(client.client_list(_type="normal")) == 1)
        client.close()


def test_remote_control_works_at_the_first_try_after_idle_connections_are_closed(
    tmp_path: Path, project: Any
) -> None:
    with started(tmp_path / "redis") as server, Redis.from_url(server.url) as admin:
        plan = f'[celeriac]\nname = "shop"\nbroker = "{server.url}"\n[queues.default]\n'
        shop = project(
            plan=plan + '[pools.web]\nqueues = ["default"]\nexecutor = "solo"\nmingle = false\n', tasks=None
        )
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready.")
        with (
            stopping_endless_loops(frozenset({"lease"})),
            celeriac.create_app(shop.folder / "celeriac.toml") as app,
        ):
            eventually(lambda: app.control.ping(timeout=2, limit=1), within=60)
            for call in (
                app.control.inspect(timeout=60, limit=1).active,
                lambda: app.control.ping(timeout=60, limit=1),
            ):
                # A connection to another server can have the same local port as one of the worker's.
                own = {
                    str(connection.laddr.port)
                    for connection in psutil.Process().net_connections()
                    if connection.raddr and connection.raddr.port == server.port
                }
                clients = [
                    each["id"] for each in admin.client_list() if each["addr"].rpartition(":")[2] in own
                ]
                assert sum(admin.client_kill_filter(_id=number, skipme=True) for number in clients)
                time.sleep(0.05)  # Only a connection that has been idle is checked.
                assert call()
        worker.stop()


def test_replicas_do_not_confirm_a_write_of_a_connection_that_was_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with started(tmp_path / "redis") as server, Redis.from_url(server.url) as admin:
        client = Client(Redis.from_url(server.url).connection_pool, server.url)

        def wait_on_new_connection(*_: object) -> int:
            admin.client_kill_filter(_type="normal", skipme=True)
            time.sleep(0.05)
            assert Client.run_command(client, "PING") == b"PONG"
            return 1  # A connection without writes is confirmed at once.

        monkeypatch.setattr(client, "run_command", wait_on_new_connection)
        with pytest.raises(BrokerUnavailable, match="0 of 1 replicas"):
            client.run_script_and_wait_for_replicas(LuaScript("return 1"), ["key"], [], 1)
        client.disconnect()
