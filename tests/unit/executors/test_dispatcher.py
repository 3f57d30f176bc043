"""The dispatcher on virtual time, with a real socket and broker, and slots that the test plays."""

import threading
from contextlib import suppress
from types import SimpleNamespace

from celery import Celery
from kombu import Connection, Consumer, Producer, Queue
from kombu.utils.limits import TokenBucket

from celeriac.executors.processes.dispatcher import STALLED_S, Dispatcher
from celeriac.executors.processes.message_copy import restore_message
from celeriac.executors.processes.rate_limits import SharedRateLimitFile
from celeriac.executors.processes.task_socket import Report, TakenOffers
from celeriac.system.polling import wait_until_readable
from celeriac.system.waker import EventLoopWaker
from celeriac.transports.sqlite.transport import Transport

JOBS = Queue("jobs")


def is_rung(waker):
    return bool(wait_until_readable([waker.fileno()], 0))


class Slot:
    def __init__(self, number, socket):
        self.number, self.socket, self.numbers = number, socket, {}
        self.taken, self.bell, self.receipt = TakenOffers(), EventLoopWaker(), EventLoopWaker()
        self.report(is_free=True)

    def report(self, **fields):
        self.socket.report(Report(self.number, **fields))

    def take(self):
        self.bell.clear()
        number, content = self.socket.take(self.taken)
        self.numbers[name := restore_message(content).payload] = number
        return name

    def finish(self, name, busy_s=1.0, *, is_free=True):
        self.report(acked=[self.numbers[name]], finished=1, busy_s=busy_s, is_free=is_free)


class Worker:
    def __init__(self, folder, virtual_time, slots=2, prefetch=1):
        self.time, self.slots = virtual_time, []
        self.connection, self.client = (
            Connection(f"sqlite:///{folder}/broker.db", transport=Transport) for _ in range(2)
        )
        self.dispatcher = Dispatcher(lambda: self.slots, SharedRateLimitFile(), lambda: None)
        self.slots += [Slot(number, self.dispatcher.socket) for number in range(1, slots + 1)]
        tasks = Consumer(self.connection.default_channel, [JOBS], on_message=self.dispatcher.add)
        hub = SimpleNamespace(
            add_reader=lambda *_: None, call_later=lambda *call: threading.Timer(*call).start()
        )
        app = Celery(broker="memory://", set_as_current=False)
        self.consumer = SimpleNamespace(app=app, hub=hub, task_consumer=tasks, prefetch_multiplier=prefetch)
        self.dispatcher.attach(self.consumer, hub)
        tasks.consume()

    def send(self, *names, priority=0, **headers):
        for name in names:
            Producer(self.client).publish(name, routing_key="jobs", priority=priority, headers=headers)
        self.run()

    def run(self, after_s=0.0):
        self.time.advance(after_s)
        self.dispatcher.maintain()
        with suppress(TimeoutError):
            self.connection.drain_events(timeout=0)
        self.time.settle()

    def start_reading_ahead(self):
        self.slots[0].report(finished=100, busy_s=0.01)

    def take_ready(self):
        """Return what another worker would receive: the name, the redelivered flag and the delivery number."""
        messages = iter(lambda: self.client.default_channel.basic_get("jobs", no_ack=True), None)
        return [
            (it.payload, it.delivery_info["redelivered"], it.delivery_info["deliveries"]) for it in messages
        ]


def test_each_free_slot_gets_one_message_and_no_other_slot_is_woken(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time)
    worker.send("a")
    assert [is_rung(slot.bell) for slot in worker.slots] == [False, True]
    worker.send("b", "c")
    assert [slot.take() for slot in worker.slots] == ["a", "b"]
    assert worker.take_ready() == [("c", False, 0)]


def test_late_report_of_a_free_slot_wakes_it_for_a_waiting_message(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time, slots=1, prefetch=4)
    (slot,) = worker.slots
    worker.send("a")
    slot.take()
    worker.send("b")
    slot.finish("a")
    worker.run()
    assert is_rung(slot.bell)
    assert slot.take() == "b"


def test_message_goes_to_another_slot_if_the_woken_one_dies(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time)
    other, woken = worker.slots
    worker.send("a")
    assert worker.dispatcher.take_over(woken) == {}
    assert is_rung(other.bell)
    assert other.take() == "a"


def test_message_that_a_slot_acknowledged_just_before_it_died_is_not_recovered(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time, slots=1, prefetch=2)
    (slot,) = worker.slots
    worker.send("done", "running")
    slot.finish(slot.take(), is_free=False)
    slot.take()
    assert [message.payload for message in worker.dispatcher.take_over(slot).values()] == ["running"]


def test_early_ack_is_stored_before_its_receipt_and_fetches_nothing(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time, slots=1)
    (slot,) = worker.slots
    worker.send("early", "next")
    slot.report(acked=[slot.numbers[slot.take()]], needs_receipt=True)
    worker.dispatcher.read_reports()
    assert is_rung(slot.receipt)
    assert worker.client.default_channel.queue_length_for_limit_check("jobs") == 1
    worker.run()
    assert worker.take_ready() == [("next", False, 0)]


def test_messages_that_were_read_ahead_return_in_order_when_all_slots_stay_busy(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time, slots=1)
    worker.start_reading_ahead()
    worker.send("slow", "a", "b")
    worker.slots[0].take()
    worker.run(STALLED_S / 2)
    assert worker.take_ready() == []
    worker.run(STALLED_S)
    assert worker.take_ready() == [("a", False, 0), ("b", False, 0)]


def test_configured_prefetch_keeps_no_message_behind_a_slow_task(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time, slots=1, prefetch=4)
    (slot,) = worker.slots
    worker.send("slow", "also slow", "a")
    slot.take()
    worker.run(2 * STALLED_S)
    slot.finish("slow")
    worker.run()
    assert slot.take() == "also slow"
    assert worker.take_ready() == [("a", False, 0)]


def test_urgent_message_overtakes_those_that_were_read_ahead(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time, slots=1)
    (slot,) = worker.slots
    worker.start_reading_ahead()
    worker.send("running", "a", "b")
    slot.take()
    worker.send("urgent", priority=9)
    worker.run(0.001)
    assert [slot.take() for _ in range(3)] == ["urgent", "a", "b"]


def test_only_a_crash_raises_the_delivery_number(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time)
    first, second = worker.slots
    worker.send("crashed", "stopped")
    first.report(crashed=[first.numbers[first.take()]])
    second.report(requeued=[second.numbers[second.take()]])
    worker.run()
    assert worker.take_ready() == [("crashed", True, 1), ("stopped", True, 0)]


def test_rate_limited_messages_block_others_only_once_they_fill_the_prefetch_count(tmp_path, virtual_time):
    worker = Worker(tmp_path, virtual_time, slots=1, prefetch=3)
    worker.consumer.task_buckets, worker.consumer.disable_rate_limits = {"mail": TokenBucket(0.001)}, False
    (slot,) = worker.slots
    worker.send("first", task="mail", id="1")
    slot.finish(slot.take())
    worker.send("second", "third", task="mail", id="2")
    worker.send("unrelated")
    assert slot.take() == "unrelated"
    slot.finish("unrelated")
    worker.send("fourth", "fifth", task="mail", id="3")
    assert worker.take_ready() == [("fifth", False, 0)]
