"""A scheduled task reaches a stock Redis broker once, in a format that stock workers can read."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest
from celery import Celery
from redis import Redis

from celeriac import create_app
from celeriac.errors import QueueFull
from celeriac.plan import Plan, Queue, Schedule
from celeriac.schedule.planned import times_from_plan_schedule
from celeriac.schedule.sending import ScheduledTask, SchedulePublisher
from celeriac.schedule.slots import DeclaredSchedule
from servers.redis_server import RedisServer
from support.messages import take_all

SLOT = 1_800_000_000.0


@pytest.fixture(params=["", "shop:"])
def app(request: pytest.FixtureRequest, redis_server: RedisServer) -> Iterator[Celery]:
    redis_server.flush()
    made = Celery("sending", broker=redis_server.database(6), set_as_current=False)
    made.conf.broker_transport_options = {"global_keyprefix": request.param} if request.param else {}
    made.conf.task_ignore_result = True

    @made.task(name="add", shared=False)
    def add(x: int, y: int) -> int:
        return x + y

    yield made
    made.close()


@pytest.fixture
def sender(app: Celery) -> Iterator[SchedulePublisher]:
    made = SchedulePublisher(app)
    yield made
    made.close()


def declared(**options: Any) -> DeclaredSchedule:
    slots = times_from_plan_schedule(Schedule(task="add", every=timedelta(seconds=1)))
    return DeclaredSchedule(name="sum", task="add", slots=slots, args=(1, 2), options=options)


def test_occurrence_is_enqueued_once_however_often_it_is_sent(app: Celery, sender: SchedulePublisher) -> None:
    other = SchedulePublisher(app)
    for each in (sender, other, sender):
        each.send(declared(), "id-1", SLOT, "schedule:1")
    sender.send(declared(), "id-2", SLOT + 1, "schedule:2")
    other.close()
    found = take_all(app)
    assert sorted(message.headers["id"] for message in found) == ["id-1", "id-2"]
    assert {message.headers["celeriac-schedule"] for message in found} == {"sum"}
    assert "celeriac-once" not in found[0].headers
    assert found[0].payload[0] == [1, 2]
    assert sender.capabilities.stores_once


def test_task_without_a_deduplication_key_is_stored_each_time(app: Celery, sender: SchedulePublisher) -> None:
    for _ in range(2):
        sender.send(declared(), "id-1")
    assert len(take_all(app)) == 2


def test_a_priority_is_kept(app: Celery, sender: SchedulePublisher, redis_server: RedisServer) -> None:
    sender.send(declared(priority=9), "id-1", SLOT, "schedule:1")
    prefix = app.conf.broker_transport_options.get("global_keyprefix", "")
    with Redis.from_url(redis_server.database(6)) as client:
        assert client.llen(f"{prefix}celery\x06\x169") == 1
    assert len(take_all(app)) == 1


def test_send_times_out_on_a_frozen_server_and_retry_stores_it_once(
    app: Celery,
    sender: SchedulePublisher,
    redis_server: RedisServer,
    eventually: Callable[..., object],
    time_budget,
) -> None:
    sender.send(declared(), "id-0", SLOT, "schedule:0")
    os.kill(redis_server.pid, signal.SIGSTOP)
    try:
        began = time.monotonic()
        with pytest.raises(Exception, match=r"(?i)time"):
            sender.send(declared(), "id-1", SLOT + 1, "schedule:1")
        time_budget(time.monotonic() - began, 7.0)
    finally:
        os.kill(redis_server.pid, signal.SIGCONT)
    sender.close()
    sender.send(declared(), "id-1", SLOT + 1, "schedule:1")
    # Whether the first try has come through in the end or not, it is there once.
    eventually(lambda: sorted(message.headers["id"] for message in take_all(app)) == ["id-0", "id-1"])


@pytest.mark.full
def test_schedules_of_a_full_rabbitmq_queue_do_not_delay_the_others(rabbitmq_server, tmp_path) -> None:
    plan = Plan(
        broker=rabbitmq_server.new_vhost(),
        queues={"default": Queue(), "full": Queue(max_length=1, when_full="block")},
        folder=tmp_path,
    )

    def due(queue: str, count: int) -> list[ScheduledTask]:
        names = [f"{queue}-{number}" for number in range(count)]
        return [
            ScheduledTask(DeclaredSchedule(it, "add", None, options={"queue": queue}), it) for it in names
        ]

    with create_app(plan) as app, closing(SchedulePublisher(app)) as publisher:
        # Sent in this order, the refusals alone would use up the time for a batch.
        tasks = [*due("full", 480), *due("default", 20)]
        assert publisher.send_many(due("default", 1)) == [None]
        for _ in range(3):
            errors = publisher.send_many(tasks)
            assert errors[480:] == [None] * 20
            assert any(isinstance(error, QueueFull) for error in errors)
        with app.connection_for_read() as connection:
            assert connection.default_channel.queue_declare("default", passive=True).message_count == 61
