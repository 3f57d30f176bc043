"""Consumers and publishers on a real RabbitMQ that times them out, refuses them or changes their queues."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import amqp
import pytest
from amqp import spec
from amqp.exceptions import PreconditionFailed
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

import celeriac
from celeriac.deadletters.recorder import DeadLetterRecorder
from celeriac.errors import BrokerUnavailable, RecordsUnavailable
from celeriac.publish.shared import SharedPublisher
from celeriac.system.pool_process import SLOT
from celeriac.transports.rabbitmq.receiver import RabbitMQReceiver
from celeriac.transports.settings import BrokerSettings
from faults.network_proxy import NetworkLink
from faults.redis_faults import Proxy
from servers.rabbitmq_server import RabbitMQServer

Eventually = Callable[..., Any]
QUORUM = {"x-queue-type": "quorum"}


class Host:
    """A new virtual host, with connections that are closed after the test."""

    def __init__(self, server: RabbitMQServer, stack: ExitStack) -> None:
        self.server, self._stack = server, stack
        self.url = server.new_vhost()
        self.name = self.url.rpartition("/")[2]
        self.admin = self.connect()

    def connect(self, port: int | None = None, **options: Any) -> Any:
        url = self.url.replace(f":{self.server.port}/", f":{port or self.server.port}/")
        settings = BrokerSettings(url, celery={"broker_transport_options": options})
        return self._stack.enter_context(settings.create_connection(30))

    def publish(self, routing_key: str, *task_ids: str, exchange: str = "") -> None:
        for task_id in task_ids:
            self.admin.Producer().publish({}, routing_key, exchange=exchange, headers={"id": task_id})

    def count(self, queue: str) -> int:
        return int(self.admin.default_channel.queue_declare(queue, passive=True).message_count)

    def describe(self, queue: str) -> Any:
        return self.server.ask("GET", f"queues/{self.name}/{queue}")


class Worker:
    """A consumer on a worker's connection, which acknowledges nothing by itself."""

    def __init__(self, connection: Any, *queues: Queue, prefetch: int = 10) -> None:
        self.connection, self.transport = connection, connection.transport
        self.transport.prepare_worker(None)
        self.channel = connection.default_channel
        self.channel.basic_qos(0, prefetch, False)
        self.messages: list[Any] = []
        self.consumer = connection.Consumer(queues, on_message=self.messages.append)
        self.consumer.consume()

    def received(self) -> list[str]:
        with suppress(TimeoutError):
            self.connection.drain_events(timeout=0.05)
        return [message.headers["id"] for message in self.messages]


@pytest.fixture
def host(rabbitmq_server: RabbitMQServer) -> Iterator[Host]:
    with ExitStack() as stack:
        yield Host(rabbitmq_server, stack)


def require_version(host: Host, *minimum: int) -> None:
    version = host.admin.connection.server_properties["version"]
    if tuple(map(int, version.split(".")[:2])) < minimum:
        pytest.skip(f"RabbitMQ {version} lacks this feature")


def test_consumer_timeout_neither_repeats_a_task_nor_drops_later_ones(
    host: Host, eventually: Eventually
) -> None:
    require_version(host, 4, 3)
    worker = Worker(host.connect(), Queue("jobs", queue_arguments=QUORUM | {"x-consumer-timeout": 1500}))
    host.publish("jobs", "slow")
    eventually(worker.received)
    slow = worker.messages[0]
    first_tag = worker.channel.current_broker_tag(slow.delivery_tag)
    eventually(lambda: worker.received() and worker.channel.current_broker_tag(slow.delivery_tag) > first_tag)
    slow.ack()
    later = [f"quick-{number}" for number in range(20)]
    for task_id in later:
        host.publish("jobs", task_id)
        eventually(lambda task_id=task_id: task_id in worker.received())
        worker.messages[-1].ack()
    assert worker.received() == ["slow", *later]
    channel = host.admin.default_channel
    eventually(lambda: worker.received() and channel.queue_declare("jobs", passive=True).consumer_count == 1)
    worker.connection.close()
    eventually(lambda: host.count("jobs") == 0)


def test_delivery_to_an_unknown_consumer_is_requeued_and_never_acked(
    host: Host, eventually: Eventually
) -> None:
    worker = Worker(host.connect(), Queue("jobs"))
    callbacks = dict(worker.channel.callbacks)
    worker.channel.callbacks.clear()
    host.publish("jobs", "stray")
    worker.connection.connection.drain_events(timeout=30)
    worker.channel.callbacks.update(callbacks)
    eventually(lambda: worker.received() == ["stray"])


def test_prefetch_changes_do_not_accumulate_messages(
    host: Host, eventually: Eventually, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("celeriac.transports.rabbitmq.channel._PREFETCH_CHANGE_INTERVAL_S", 0)
    worker = Worker(host.connect(), Queue("jobs"), prefetch=2)
    host.publish("jobs", *map(str, range(40)))
    eventually(lambda: len(worker.received()) == 2)
    for prefetch in (3, 2) * 5:
        worker.channel.basic_qos(0, prefetch, False)
        worker.received()
    eventually(lambda: len(worker.received()) == 5)
    assert host.count("jobs") == 35
    for message in worker.messages:
        message.ack()
    eventually(lambda: len(worker.received()) == 7)
    assert host.count("jobs") == 33


def test_prefetch_change_keeps_a_broadcast_queue(host: Host, eventually: Eventually) -> None:
    worker = Worker(host.connect(), Broadcast("everyone"), prefetch=1)
    life = worker.channel.life
    host.publish("", "first", "second", exchange="everyone")
    eventually(worker.received)
    worker.channel.basic_qos(0, 2, False)
    eventually(lambda: worker.received() == ["first", "second"])
    assert worker.channel.life is life


def test_unavailable_queue_is_reported_and_does_not_stop_the_others(
    host: Host, eventually: Eventually
) -> None:
    worker = Worker(host.connect(), Queue("missing", no_declare=True), Queue("jobs"))
    host.publish("jobs", "one")
    eventually(lambda: worker.received() == ["one"])
    assert worker.transport.unavailable_queues == ["missing"]
    assert 'cannot consume from queue "missing"' in worker.transport.not_ready_reason
    Queue("missing")(host.admin.default_channel).declare()
    host.publish("missing", "two")
    eventually(lambda: worker.received() == ["one", "two"], within=60)
    assert worker.transport.not_ready_reason == ""


def test_exclusive_queue_that_stays_locked_is_replaced(host: Host, eventually: Eventually) -> None:
    commands = Queue("commands", Exchange("control", type="fanout"), exclusive=True, durable=False)
    with closing(Proxy(host.server.port)) as proxy:
        worker = Worker(host.connect(proxy.port), Queue("jobs"), commands)
        proxy.cut()

        def lock_queue() -> bool:
            with suppress(*host.admin.channel_errors):
                return bool(host.admin.default_channel.queue_declare("commands", exclusive=True))
            return False

        eventually(lock_queue)
        host.publish("jobs", "task")
        eventually(lambda: worker.received() == ["task"])
        eventually(lambda: host.publish("", "command", exchange="control") or "command" in worker.received())
        worker.connection.close()


def test_locked_mailbox_does_not_keep_a_worker_from_starting(host: Host, eventually: Eventually) -> None:
    name = "web@host.celery.pidbox"
    host.admin.default_channel.queue_declare(name, exclusive=True)
    worker = Worker(
        host.connect(), Queue(name, Exchange("control", type="fanout"), exclusive=True, durable=False)
    )
    host.publish("", "command", exchange="control")
    eventually(lambda: worker.received() == ["command"])


def test_unanswered_request_does_not_block_the_other_queues(
    host: Host, eventually: Eventually, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(Proxy(host.server.port)) as proxy:
        worker = Worker(host.connect(proxy.port), Queue("stuck"), Queue("jobs"))
        send_method = type(worker.channel).send_method

        def ignore_stuck_consumer(
            channel: Any, method: Any, layout: Any = None, args: Any = None, *more: Any, **options: Any
        ) -> Any:
            if method != spec.Basic.Consume or args[1] != "stuck":
                return send_method(channel, method, layout, args, *more, **options)
            channel.connection.reply_timeout_s = 0.5
            return channel.wait(options["wait"])

        monkeypatch.setattr(type(worker.channel), "send_method", ignore_stuck_consumer)
        proxy.cut()
        host.publish("jobs", "task")
        eventually(lambda: "task" in worker.received(), within=60)
        assert worker.transport.unavailable_queues == ["stuck"]
        monkeypatch.undo()
        host.publish("stuck", "late")
        eventually(lambda: "late" in worker.received(), within=60)
        worker.connection.close()


def test_other_frames_do_not_extend_the_wait_for_a_reply(host: Host) -> None:
    connection = host.connect().connection
    channel = connection.channel()
    channel.queue_declare("events", durable=True, auto_delete=False)

    def publish_next(_: Any) -> None:
        # Each event arrives within the timeout, but after a pause.
        timers.append(threading.Timer(0.2, host.publish, ("events", "event")))
        timers[-1].start()

    timers: list[threading.Timer] = []
    channel.basic_consume("events", no_ack=True, callback=publish_next)
    publish_next(None)
    connection.reply_timeout_s = 1.0
    with pytest.raises(TimeoutError):
        channel.wait(spec.Queue.DeclareOk)
    assert not connection.connected
    for timer in timers:
        timer.join()


def test_consumer_that_vanishes_without_notice_is_restarted(host: Host, eventually: Eventually) -> None:
    worker = Worker(host.connect(), Queue("jobs"))
    (server_tag,) = worker.channel.callbacks
    amqp.Channel.basic_cancel(worker.channel, server_tag)
    host.publish("jobs", "task")
    eventually(lambda: worker.channel.request_dropped_consumer_check() or worker.received() == ["task"])


def test_event_producer_survives_a_failed_publish_with_failover_urls(
    host: Host, eventually: Eventually
) -> None:
    Queue("events")(host.admin.default_channel).declare()
    with closing(Proxy(host.server.port)) as proxy:
        first = host.url.replace(f":{host.server.port}/", f":{proxy.port}/")
        with celeriac.create_app(celeriac.Plan(broker=f"{first};{host.url}")) as app:
            connection: Any = app.connection_for_write().ensure_connection()
            connection.transport.enable_background_reconnection()
            producer = connection.Producer()
            producer.publish({}, "events")
            eventually(lambda: host.count("events") == 1)
            proxy.refuse()

            def publish_heartbeat() -> bool:
                with suppress(OperationalError):
                    producer.publish({}, "events", retry=True)
                return host.count("events") > 1

            eventually(publish_heartbeat)
            connection.close()


def test_channel_opened_during_a_failover_can_publish(host: Host, eventually: Eventually) -> None:
    settings = BrokerSettings(f"amqp://127.0.0.1:1//;{host.url}")
    with settings.create_connection(30) as connection, connection.channel() as channel:
        Queue("jobs")(channel).declare()
        connection.Producer(channel).publish({}, "jobs")
        eventually(lambda: host.count("jobs") == 1)


def test_connection_loss_before_the_first_read_is_recovered(host: Host, eventually: Eventually) -> None:
    with closing(Proxy(host.server.port)) as proxy:
        worker = Worker(host.connect(proxy.port), Queue("first"))
        host.publish("first", "one")
        # Deliveries are handled while a starting worker waits for any reply, before its event loop runs.
        eventually(lambda: worker.channel.queue_declare("first", passive=True) and worker.messages)
        second = worker.connection.Consumer([Queue("second")], on_message=worker.messages.append)
        proxy.cut()
        second.consume()
        host.publish("second", "two")
        eventually(
            lambda: (
                "two" in worker.received()
                and worker.channel.current_broker_tag(worker.messages[0].delivery_tag)
            )
        )
        assert worker.received() == ["one", "two"]
        worker.connection.close()


@pytest.mark.parametrize("arguments", [{}, QUORUM], ids=["classic", "quorum"])
def test_stopping_worker_repeats_only_the_acks_that_were_lost_with_its_connection(
    host: Host, eventually: Eventually, monkeypatch: pytest.MonkeyPatch, arguments: dict[str, str]
) -> None:
    with NetworkLink(host.url) as link, celeriac.create_app(celeriac.Plan(broker=host.url)) as app:
        queues = Broadcast("everyone"), Queue("jobs", queue_arguments=arguments)
        worker = Worker(host.connect(urlsplit(link.url).port), *queues, prefetch=3)
        host.publish("jobs", "unstarted", "finished", "finished too", "new", "untouched")
        eventually(lambda: len(worker.received()) == 3)
        monkeypatch.setattr(type(SLOT), "is_worker_draining", True)
        worker.consumer.cancel()
        link.refuse()
        worker.channel.give_back(worker.messages[:1])
        for message in worker.messages[1:]:
            message.ack()
        receiver = RabbitMQReceiver(app, SharedPublisher(app).publish_all, None)
        receiver.confirm_acks(worker.consumer)
        assert worker.channel.qos.unconfirmed_ack_count == 2
        eventually(lambda: host.count("jobs") == 5)
        link.heal()
        eventually(
            lambda: receiver.confirm_acks(worker.consumer) or not worker.channel.qos.unconfirmed_ack_count
        )
        worker.connection.close()
    eventually(lambda: host.count("jobs") == 3)
    left = [host.admin.default_channel.basic_get("jobs") for _ in range(3)]
    flags = {raw.headers["id"]: raw.delivery_info["redelivered"] for raw in left}
    assert flags == {"unstarted": True, "new": True, "untouched": False}


@pytest.mark.parametrize("other_workers", [0, 1])
def test_finished_task_runs_again_only_if_another_worker_has_had_it(
    host: Host, eventually: Eventually, other_workers: int
) -> None:
    """Even one other run has taken over the task's result, so acknowledging the redelivery would lose it."""
    with NetworkLink(host.url) as link:
        worker = Worker(host.connect(urlsplit(link.url).port), Queue("jobs", queue_arguments=QUORUM))
        worker.transport.worker_consumer = SimpleNamespace(count_run_ids=lambda *_, **__: 0)
        host.publish("jobs", "finished")
        eventually(worker.received)
        link.refuse()
        worker.messages[0].ack()
        eventually(lambda: host.count("jobs") == 1)
        for _ in range(other_workers):
            with host.admin.channel() as channel:
                eventually(partial(channel.basic_get, "jobs"))
            eventually(lambda: host.count("jobs") == 1)
        host.publish("jobs", "next")
        link.heal()
        eventually(lambda: "next" in worker.received())
        assert worker.received() == ["finished"] * (1 + other_workers) + ["next"]
        worker.connection.close()


def test_stopping_workers_do_not_use_up_the_deliveries_of_another_task(
    host: Host, eventually: Eventually
) -> None:
    queue = Queue("jobs", queue_arguments=QUORUM | {"x-delivery-limit": 12})
    consumer = host.connect().Consumer([queue])
    host.publish("jobs", "other")
    for _ in range(10):
        with host.admin.channel() as channel:
            eventually(partial(channel.basic_get, "jobs"))
    eventually(lambda: host.count("jobs") == 1)
    consumer.channel.awaits_redeliveries = True
    with celeriac.create_app(celeriac.Plan(broker=host.url)) as app:
        RabbitMQReceiver(app, SharedPublisher(app).publish_all, None).confirm_acks(consumer)
    raw = eventually(partial(host.admin.default_channel.basic_get, "jobs"))
    assert raw.headers["id"] == "other"
    assert raw.headers.get("x-delivery-count", 0) <= 1


def test_classic_queues_are_classic_where_the_default_type_is_quorum(host: Host) -> None:
    require_version(host, 3, 11)
    host.server.ask("PUT", f"vhosts/{host.name}", {"default_queue_type": "quorum"})
    channel = host.connect(classic_queues=["plain"]).default_channel
    for queue in (Queue("plain"), Queue("urgent", max_priority=9), Queue("other")):
        queue(channel).declare()
    types = [host.describe(name)["type"] for name in ("plain", "urgent", "other")]
    assert types == ["classic", "classic", "quorum"]


def test_invalid_queue_arguments_are_reported_as_such(host: Host) -> None:
    with pytest.raises(PreconditionFailed, match="x-overflow"):
        Queue("jobs", queue_arguments={"x-overflow": "unknown"})(host.admin.default_channel).declare()


def test_new_letters_queue_has_no_delivery_limit_and_an_older_one_does_not_differ(host: Host) -> None:
    require_version(host, 4, 0)
    Queue("old", queue_arguments=QUORUM)(host.admin.default_channel).declare()
    for name in ("old", "new"):
        connection = host.connect(letters_queue=name, quorum_queues=[name])
        Queue(name)(connection.default_channel).declare()
        assert connection.transport.mismatched_queue_errors == {}
    assert host.describe("new")["arguments"]["x-delivery-limit"] == -1


def test_letters_outlast_the_delivery_limit_while_the_database_is_down(
    host: Host, eventually: Eventually
) -> None:
    class ReadOnlyRecords:
        def insert_letters(self, letters: list[Any]) -> int:
            raise RecordsUnavailable("RECORD-007", "the database is read-only.")

    Queue("celeriac.dead", queue_arguments=QUORUM | {"x-delivery-limit": 2})(
        host.admin.default_channel
    ).declare()
    host.publish("celeriac.dead", "one", "two")
    records: Any = ReadOnlyRecords()
    with celeriac.create_app(celeriac.Plan(broker=host.url)) as app:
        for _ in range(5):
            eventually(lambda: host.count("celeriac.dead") >= 2)
            with pytest.raises(RecordsUnavailable):
                DeadLetterRecorder(app, records).record_queued_letters(timeout_s=60)
    eventually(lambda: host.count("celeriac.dead") >= 2)


def test_publisher_recovers_after_a_connection_error(host: Host, eventually: Eventually) -> None:
    with celeriac.create_app(celeriac.Plan(broker=host.url)) as app:
        with pytest.raises(app.connection_for_write().connection_errors):
            app.send_task("oversized", headers={"context": "x" * 200_000}, retry=False, ignore_result=True)
        app.send_task("ordinary", ignore_result=True)
        eventually(lambda: host.count(app.conf.task_default_queue) == 1)


def test_command_is_sent_although_one_subscriber_rejects_it(host: Host, eventually: Eventually) -> None:
    exchange = Exchange("control", type="fanout")
    full = {"x-max-length": 0, "x-overflow": "reject-publish"}
    for queue in (Queue("healthy", exchange), Queue("rejecting", exchange, queue_arguments=full)):
        queue(host.admin.default_channel).declare()
    with celeriac.create_app(celeriac.Plan(broker=host.url)) as app, app.producer_or_acquire() as producer:
        producer.publish({"method": "ping"}, exchange="control", retry=True)
    assert eventually(lambda: host.count("healthy")) == 1


def test_listener_without_heartbeats_notices_a_dropped_connection(
    host: Host, monkeypatch: pytest.MonkeyPatch, eventually: Eventually
) -> None:
    with NetworkLink(host.url) as link:
        connection = host.connect(urlsplit(link.url).port)
        connection.Consumer([Queue("events")], no_ack=True).consume()
        monkeypatch.setattr("celeriac.transports.rabbitmq.transport._IDLE_CHECK_S", 0.2)
        link.forget()

        def drain() -> None:
            with suppress(TimeoutError):
                connection.drain_events(timeout=0.1)

        with pytest.raises(BrokerUnavailable, match="has not responded"):
            eventually(drain)
        connection.collect()


def test_listener_keeps_its_queue_while_the_server_is_stalled(
    host: Host, monkeypatch: pytest.MonkeyPatch, eventually: Eventually
) -> None:
    with NetworkLink(host.url) as link:
        connection, heard, checks = host.connect(urlsplit(link.url).port), [], []
        connection.Consumer([Queue("events")], no_ack=True, on_message=heard.append).consume()
        monkeypatch.setattr("celeriac.transports.rabbitmq.transport._IDLE_CHECK_S", 0.2)
        check = connection.transport._is_only_this_connection_silent
        connection.transport._is_only_this_connection_silent = lambda: checks.append(check()) or checks[-1]

        def drain_until(condition: list[Any]) -> list[Any]:
            with suppress(TimeoutError):
                connection.drain_events(timeout=0.1)
            return condition

        link.cut()
        assert eventually(lambda: drain_until(checks)) == [False]
        host.publish("events", "a")
        link.heal()
        monkeypatch.undo()
        eventually(lambda: drain_until(heard))


def test_events_survive_the_loss_of_their_connection(
    host: Host, monkeypatch: pytest.MonkeyPatch, eventually: Eventually, caplog: pytest.LogCaptureFixture
) -> None:
    Queue("events", Exchange("events"), "task.multi")(host.admin.default_channel).declare()
    monkeypatch.setattr("celeriac.transports.rabbitmq.transport._IDLE_CHECK_S", 0.0)
    with NetworkLink(host.url) as link:
        connection = host.connect(urlsplit(link.url).port)
        connection.connect()
        connection.transport.enable_background_reconnection()
        publish = partial(connection.Producer().publish, exchange="events", routing_key="task.multi")

        def run_loop() -> bool:
            with suppress(TimeoutError):
                connection.drain_events(timeout=0.05)
            return not connection.default_channel._unread_batches

        publish("read")
        eventually(run_loop)
        link.forget()
        publish("in flight")
        # Celery would restart its consumer and cancel the running tasks if the silence raised an error.
        assert not any(run_loop() for _ in range(5))
        link.refuse()
        link.heal()
        eventually(run_loop)
        publish("last")
        connection.release()

    eventually(lambda: host.count("events") == 3)
    bodies = [host.admin.default_channel.basic_get("events", no_ack=True).body for _ in range(3)]
    assert bodies == ["read", "in flight", "last"]
    assert "during closing" not in caplog.text
