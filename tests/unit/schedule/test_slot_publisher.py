"""Sending the tasks of several slots where each goes alone, as on RabbitMQ."""

from celery import Celery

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
