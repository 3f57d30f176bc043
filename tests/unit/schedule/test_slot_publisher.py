"""Sending the tasks of several slots where each goes alone, as on RabbitMQ."""

from types import SimpleNamespace

from celery import Celery

from celeriac.errors import QueueFull
from celeriac.schedule import sending
from celeriac.schedule.sending import ScheduledTask, SchedulePublisher
from celeriac.schedule.slots import DeclaredSchedule


def test_beat_stops_sending_a_batch_when_it_loses_leadership():
    app = Celery("shop", broker="memory://", set_as_current=False)
    slots = [
        ScheduledTask(DeclaredSchedule(name="tick", task="shop.tick", slots=None), f"id-{number}")
        for number in range(3)
    ]
    with app.connection_for_write() as connection:
        # All tests of a process share the in-memory broker.
        connection.SimpleQueue("celery").clear()
    leads = iter([True, False, False])
    publisher = SchedulePublisher(app)
    errors = publisher.send_many(slots, lambda: next(leads))
    with app.connection_for_read() as connection:
        queue = connection.SimpleQueue("celery")
        assert [queue.get(timeout=60).headers["id"] for _ in range(queue.qsize())] == ["id-0"]
    publisher.close()
    assert errors[0] is None
    assert all("no longer the leader" in str(error) for error in errors[1:])


def test_schedules_of_a_full_queue_do_not_delay_the_others(monkeypatch):
    clock, attempts, full = [1.0], [], {"full"}
    monkeypatch.setattr(sending, "time", SimpleNamespace(monotonic=lambda: clock[0]))

    def send(declared, *_):
        attempts.append(declared.name)
        if declared.options["queue"] in full:
            clock[0] += 0.06
            raise QueueFull("SEND-005", "it is full", queue="full")

    def due(queue, count):
        options = {"queue": queue}
        names = [f"{queue}-{number}" for number in range(count)]
        return [ScheduledTask(DeclaredSchedule(name, name, None, options=options), name) for name in names]

    publisher = SchedulePublisher(Celery("shop", broker="memory://", set_as_current=False))
    monkeypatch.setattr(publisher, "send", send)
    refused, others = due("full", 100), due("empty", 10)
    for _ in range(30):
        started_at = clock[0]
        errors = publisher.send_many([*refused, *others])
        assert [error is None for error in errors] == [False] * 100 + [True] * 10
        assert clock[0] - started_at < 0.4
    assert set(attempts) == {task.task_id for task in (*refused, *others)}

    full.clear()
    assert publisher.send_many(refused) == [None] * 100
    publisher.close()
