"""The sender of many calls under a rate books their starts, so that each is delivered once."""

from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import pytest
from celery import group

from applications.inline_shop import Shop
from celeriac import Operator, Policy, send_many
from celeriac.app.pending_stores import PendingTasks
from celeriac.coordination import RateSpec
from celeriac.errors import CoordinationUnavailable
from celeriac.flow.senders.booking import MIN_BOOKED
from celeriac.pending import TaskFilter
from celeriac.publish.admission import Publication

pytestmark = pytest.mark.sampled(one_in=3)

HOUR = timedelta(hours=1)
on_sqlite = pytest.mark.parametrize("coordination_url", ["sqlite"], indirect=True)


@pytest.fixture
def shop(tmp_path, coordination_url) -> Iterator[Shop]:
    made = Shop(
        tmp_path, Policy(rate="1/h"), Policy(rate="1/h", concurrency=50), coordination=coordination_url
    )
    with made.app, closing(made.flow.context):
        yield made


def send(task: Any, count: int = MIN_BOOKED, **options: Any) -> list[str]:
    return [result.id for result in send_many(task.s(number).set(**options) for number in range(count))]


def start_worker(shop: Shop) -> None:
    shop.flow.sweeper.announce_own_limits_and_read_others()


def count_blocked(shop: Shop) -> int:
    with PendingTasks.of(shop.app) as pending:
        return sum(task.reason == "rate" for task in pending.scan(TaskFilter()).tasks)


def test_booked_places_are_those_that_single_requests_would_get(coordination):
    pace = RateSpec(HOUR, timedelta(seconds=1))
    callers = [f"caller-{number}" for number in range(60)]
    for key in ("rate:single", "rate:booked"):
        assert not coordination.request_rate_slot(key, "first", pace)
    single = [coordination.request_rate_slot("rate:single", who, pace) for who in callers]
    booked = coordination.book_rate_slots("rate:booked", callers, pace)
    assert [round(wait / HOUR) for wait in booked] == [round(wait / HOUR) for wait in single]
    assert {round((later - earlier) / HOUR) for earlier, later in pairwise(booked)} == {1, 2}
    assert round(coordination.request_rate_slot("rate:booked", callers[3], pace) / HOUR) == 4
    assert coordination.request_rate_slot("rate:booked", "last", pace) > booked[-1]


def test_a_group_waits_at_the_broker_until_a_raised_rate_releases_it(shop):
    start_worker(shop)
    group(shop.a.s(number) for number in range(MIN_BOOKED)).delay()
    assert count_blocked(shop) == MIN_BOOKED - 1
    assert shop.work() == [0]
    Operator(shop.app).set_limit("a", rate="1000/s")
    shop.flow.overrides.refresh()
    assert sorted(shop.work(lambda: len(shop.ran) == MIN_BOOKED)) == list(range(MIN_BOOKED))


@on_sqlite
def test_calls_are_left_to_the_workers_if_their_starts_could_pass_unused(shop):
    send(shop.a)
    start_worker(shop)
    send(shop.a, expires=600)
    send(shop.b)
    with patch.object(
        type(shop.flow.store), "book_rate_slots", side_effect=CoordinationUnavailable("X", "down")
    ):
        send(shop.a)
    assert len(shop.take_queued()) == 4 * MIN_BOOKED


@on_sqlite
def test_a_send_that_fails_gives_up_its_starts(shop):
    start_worker(shop)
    with patch.object(Publication, "publish", side_effect=OSError), pytest.raises(OSError):
        send(shop.a)
    send(shop.a)
    assert shop.work() == [0]


def hours_until_starts(shop: Shop, task_ids: list[str]) -> list[int | None]:
    (rate,) = shop.flow.task_rate_limits(shop.flow.context.policy_for_task("a"), "a", "")
    waits = map(rate.time_until_reservation, task_ids)
    return [wait and round(wait / HOUR) for wait in waits]


@pytest.mark.parametrize("way", ["cancel", "revoke"])
def test_the_next_group_does_not_wait_for_the_starts_of_a_cancelled_one(shop, way):
    start_worker(shop)
    ids = send(shop.a, 2 * MIN_BOOKED)
    assert shop.work() == [0]
    if way == "cancel":
        Operator(shop.app).cancel_matching("a")
    else:
        shop.app.control.revoke(ids[1:])
    assert hours_until_starts(shop, send(shop.a)) == list(range(1, MIN_BOOKED + 1))


@on_sqlite
def test_calls_move_up_only_if_most_of_their_backlog_is_cancelled(shop):
    start_worker(shop)
    ids = send(shop.a, 2 * MIN_BOOKED + 6)
    assert shop.work() == [0]
    shop.app.control.revoke(ids[1 : MIN_BOOKED + 1])
    assert shop.take_queued() == []

    shop.app.control.revoke(ids[MIN_BOOKED + 1 : -3])
    shop.work(lambda: hours_until_starts(shop, ids[-3:]) == [1, 2, 3])
