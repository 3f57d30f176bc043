"""The task events that slots pass to their parent, as a monitor receives them."""

import json
import os
import time
from types import SimpleNamespace

import pytest
from celery import signals
from celery.utils.time import utcoffset

from celeriac.app import create_app
from celeriac.executors.processes.events import QUEUE_BYTES, SlotEventDispatcher, publish_slot_events
from celeriac.executors.processes.shared_files import SharedQueue
from celeriac.history.task_events import BATCH_MAX, TaskEventDispatcher
from celeriac.internals.celery import signal_receivers
from celeriac.plan import Plan, Queue, Records


@pytest.fixture
def app(tmp_path):
    return create_app(Plan(folder=tmp_path, queues={"default": Queue()}, records=Records()))


@pytest.fixture
def worker(app, monkeypatch):
    """A parent and two slots. `publish` returns the batches that the parent has published."""
    monkeypatch.setattr(TaskEventDispatcher, "_schedule_flush", lambda self, after_s: None)
    queues, batches = [SharedQueue(QUEUE_BYTES), SharedQueue(QUEUE_BYTES)], []
    with app.connection_for_write() as connection:
        parent = app.events.Dispatcher(connection, hostname="web-1@h")
        parent.publisher = SimpleNamespace(publish=lambda body, **_: batches.append(json.loads(body)))

        def publish():
            publish_slot_events(parent, queues)
            parent.flush()
            return batches

        def start_slots():
            return [
                SlotEventDispatcher(app, "web-1@h", queue, task_events=True, on_event=bool)
                for queue in queues
            ]

        yield SimpleNamespace(parent=parent, start_slots=start_slots, publish=publish)
    for queue in queues:
        queue.close()


def test_events_of_all_slots_are_published_in_order_with_celerys_fields(worker, monkeypatch):
    first, second = worker.start_slots()
    times = iter([255.5, 255.5, 256.25, 1e9])
    clock = SimpleNamespace(time=times.__next__, monotonic=time.monotonic)
    monkeypatch.setattr("celeriac.executors.processes.events.time", clock)
    second.send("task-started", uuid="z")
    second.send("task-failed", uuid="a", exception="é}")
    first.send("task-failed", uuid="b", exception="\ud800")
    second.send("task-started", uuid="c")

    events = [event for batch in worker.publish() for event in batch]

    assert [(event["uuid"], event["timestamp"], event.get("exception")) for event in events] == [
        ("z", 255.5, None),
        ("a", 255.5, "é}"),
        ("b", 256.25, "\ud800"),
        ("c", 1e9, None),
    ]
    clocks = [event["clock"] for event in events]
    assert clocks == sorted(set(clocks))
    assert {(event["hostname"], event["pid"], event["utcoffset"]) for event in events} == {
        ("web-1@h", os.getpid(), utcoffset())
    }


def test_backlog_of_events_is_split_into_batches(worker):
    slot, _ = worker.start_slots()
    for number in range(3 * BATCH_MAX):
        slot.send("task-started", uuid=str(number))
    assert list(map(len, worker.publish())) == [BATCH_MAX] * 3


def test_large_events_are_split_below_the_message_limit_of_amazon_mq(worker):
    for number in range(100):
        worker.parent.send("task-failed", uuid=str(number), exception="x" * 8000)
    batches = worker.publish()
    assert [event["uuid"] for batch in batches for event in batch] == list(map(str, range(100)))
    assert max(len(json.dumps(batch)) for batch in batches) < 512 * 1024


def test_events_are_not_published_after_they_have_been_disabled(worker):
    slot, _ = worker.start_slots()
    slot.send("task-started", uuid="a")
    worker.parent.groups = {"worker"}
    assert worker.publish() == []


@pytest.mark.parametrize("is_overridden", [False, True])
def test_parent_decodes_events_only_for_an_application_that_overrides_send(
    app, worker, monkeypatch, is_overridden
):
    seen = []
    owner = app.events.Dispatcher if is_overridden else worker.parent
    monkeypatch.setattr(owner, "send", lambda *_, **fields: seen.append(fields["uuid"]))
    slot, _ = worker.start_slots()
    slot.send("task-started", uuid="a")
    published = [event["uuid"] for batch in worker.publish() for event in batch]
    assert (seen, published) == ((["a"], []) if is_overridden else ([], ["a"]))


def test_slot_listens_for_received_tasks_only_while_it_sends_events(worker):
    slot, _ = worker.start_slots()
    for is_enabled in (False, True, False):
        slot.set_task_events(is_enabled=is_enabled)
        listeners = [
            getattr(receiver, "__self__", None) for receiver in signal_receivers(signals.task_received)
        ]
        assert listeners.count(slot) == is_enabled
