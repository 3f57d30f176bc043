"""Redis wakes a consumer only when a message arrives in one of its queues."""

import time
from collections.abc import Iterator
from typing import Any

import pytest
from kombu import Connection, Queue
from kombu.asynchronous import Hub

from celeriac.connections.redis_connection import DeadlineMixin
from celeriac.system.polling import wait_until_readable
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.redis.scripts import FETCH
from servers.redis_server import RedisServer
from support.waiting import eventually

JOBS = Queue("jobs", routing_key="jobs")


@pytest.fixture
def connection(redis_server: RedisServer) -> Iterator[Connection]:
    redis_server.flush()
    located = to_kombu_url_and_transport(redis_server.url)
    assert located is not None
    with Connection(located.url, transport=located.transport) as connection:
        connection.default_channel.client.script_load(FETCH.text)
        yield connection


def _drained(connection: Connection) -> None:
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=0.1)


def test_a_consumer_is_notified_of_its_queue_and_not_of_the_leases_of_others(connection: Connection) -> None:
    with (
        connection.Consumer([JOBS], callbacks=[lambda said, message: message.ack()]),
        connection.clone() as other,
        other.Consumer([JOBS], callbacks=[lambda said, message: message.ack()]),
    ):
        _drained(connection)
        notifier = connection.default_channel.connection.lease.server.notifier
        notifier.discard_notifications()
        lease = other.default_channel.connection.lease
        renewed = lease._renewed_at
        eventually(lambda: lease._renewed_at > renewed)
        connection.clone().Producer().publish("hello", routing_key="jobs", declare=[JOBS])
        assert wait_until_readable([notifier.socket.fileno()], 60.0)
        said = notifier._connection._sock.recv(65536)
        assert said.count(b"invalidate") == 1
        assert said.endswith(b"$4\r\njobs\r\n")


@pytest.mark.parametrize("earlier", [[], ["first"]])
def test_message_that_arrives_between_a_fetch_and_its_tracking_is_not_missed(
    connection, monkeypatch, earlier
):
    got, late = [], ["late"]
    send = DeadlineMixin.send_packed_command

    def send_in_two_parts(self, command, check_health=True):
        fetch, start, rest = command[0].partition(b"*3\r\n$6\r\nCLIENT\r\n$7\r\nCACHING")
        if not (late and fetch and start):
            return send(self, command, check_health)
        send(self, [fetch])
        assert wait_until_readable([self._sock.fileno()], 60)
        sending.Producer().publish(late.pop(), routing_key="jobs")
        return self._sock.sendall(start + rest)

    with (
        connection.Consumer([JOBS], callbacks=[lambda body, _: got.append(body)]),
        connection.clone() as sending,
    ):
        _drained(connection)
        for body in earlier:
            sending.Producer().publish(body, routing_key="jobs")
        monkeypatch.setattr(DeadlineMixin, "send_packed_command", send_in_two_parts)
        channel = connection.default_channel
        channel.request_fetch()
        while channel.deliver_available_messages():
            pass
    assert got == [*earlier, "late"]


def test_single_message_costs_at_most_two_fetches(connection: Connection) -> None:
    got: list[Any] = []

    def take(said: Any, message: Any) -> None:
        got.append(said)
        message.ack()

    hub = Hub()
    try:
        with connection.Consumer([JOBS], callbacks=[take]), connection.clone() as sending:
            connection.register_with_event_loop(hub)
            lease = connection.default_channel.connection.lease
            looks: list[float] = []
            run = lease.server.run_script

            def counted(script: Any, *arguments: Any, **options: Any) -> Any:
                if script is FETCH:
                    looks.append(time.monotonic())
                return run(script, *arguments, **options)

            lease.server.run_script = counted
            started = time.monotonic()
            for number in range(20):
                sending.Producer().publish(number, routing_key="jobs", declare=[JOBS])
                # Waking up and going back to sleep takes the event loop several iterations.
                turns = 0
                while turns < 4:
                    hub.timer.call_after(0.02, lambda: None)
                    hub.run_once()
                    turns += len(got) > number
                    assert time.monotonic() < started + 60
            # The consumer also polls about once a second.
            assert len(looks) <= 2 * 20 + 2 * (time.monotonic() - started) + 2
            assert got == list(range(20))
    finally:
        hub.close()


def test_event_loop_can_stop_between_a_notification_and_the_delivery(connection: Connection) -> None:
    got: list[Any] = []
    hub = Hub()
    try:
        with (
            connection.Consumer([JOBS], callbacks=[lambda said, message: got.append(said)]),
            connection.clone() as sending,
        ):
            connection.register_with_event_loop(hub)
            for _ in range(4):
                hub.timer.call_after(0.02, lambda: None)
                hub.run_once()
            # Disable polling, so that only a notification can trigger the fetch.
            connection.default_channel._delivery._polled_at = time.monotonic() + 3600
            sending.Producer().publish("hello", routing_key="jobs", declare=[JOBS])
            assert wait_until_readable([connection.transport.lease.server.notifier.socket.fileno()], 60.0)
            hub.run_once()
            assert got == []
            hub.run_once()
            assert got == ["hello"]
    finally:
        hub.close()
