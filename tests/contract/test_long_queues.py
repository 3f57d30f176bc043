"""Counts and searches of long queues are bounded, and say when they are estimated or incomplete."""

import time
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.request import urlopen

import pytest
from celery import chord
from redis import Redis

from applications.console import app_of, keep, letter, plan_in, relax_timeouts, served
from celeriac.app.pending_stores import PendingTasks
from celeriac.console.context import ConsoleContext
from celeriac.control.broker import QueueReader, open_searchable_admin, queues, read_full_server
from celeriac.control.listing.backlog import read_backlog
from celeriac.control.listing.chords import find_chords_with_lost_tasks
from celeriac.coordination import Coordination
from celeriac.coordination.permits import ConcurrencyPermitRequest, ParkTaskRequest
from celeriac.flow import get_flow_control
from celeriac.message import wire
from celeriac.pending import TaskFilter
from celeriac.pending.search_limits import PAGE_BYTES, SearchStopped, limit_searches
from celeriac.plan import Letters, Pool, Queue
from celeriac.runtime import System
from servers.redis_server import running_redis
from support.backlogs import add_backlog
from support.waiting import eventually

pytestmark = [pytest.mark.full(on=["postgres"]), pytest.mark.sampled(one_in=3)]

on_redis = pytest.mark.parametrize("app", ["redis"], indirect=True)


@pytest.fixture
def own_redis(tmp_path: Path) -> Iterator[str]:
    with running_redis(tmp_path) as server:
        yield server.url


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def app(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    fixture = {"redis": "own_redis", "postgres": "postgres_broker_url"}.get(request.param)
    broker = request.getfixturevalue(fixture) if fixture else "sqlite:///broker.db"
    names = ["default", "low", *(f"idle{number}" for number in range(18))]
    letters = Letters(lost_after=timedelta(milliseconds=1))
    with app_of(
        plan_in(
            tmp_path,
            broker=broker,
            letters=letters,
            pools={"web": Pool(queues=tuple(names))},
            queues=dict.fromkeys(names, Queue()),
        )
    ) as made:
        yield made


def test_long_queue_is_estimated_and_short_one_beside_it_is_exact(app: Any) -> None:
    add_backlog(app, 14_000)
    add_backlog(app, 3, "low")
    add_backlog(app, 2, "low", priority=5)
    add_backlog(app, 2, "low", countdown=3600)
    add_backlog(app, 6000, countdown=3600, headers={wire.BLOCKED: "rate"})
    add_backlog(app, 7000, countdown=7200)

    long, short, *_ = queues(System(app.celeriac.plan), letters={})

    assert long.is_estimated
    assert (long.ready, long.blocked, long.delayed) == pytest.approx((14_000, 6000, 7000), rel=0.05)
    assert (short.ready, short.blocked, short.delayed, short.is_estimated) == (5, 0, 2, False)
    assert long.oldest_age_s > short.oldest_age_s


def test_search_stops_only_at_a_limit_and_says_so(app: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("sql", "sqlite.admin", "postgres.admin"):
        monkeypatch.setattr(f"celeriac.transports.{module}.IDS_PER_STATEMENT", 1000)
    prefix = add_backlog(app, 5000)
    with PendingTasks.of(app) as pending:
        with limit_searches(1500) as limit:
            stopped = pending.find(f"{prefix}7")
        assert stopped.task is None
        assert "the search stopped after" in str(stopped.gaps[0])
        assert limit.read <= 2500
        with limit_searches(1500), pytest.raises(SearchStopped):
            pending.broker.admin.search_messages("in no message")

        assert [pending.find(f"{prefix}{number}").task.position for number in (7, 4000)] == [7, 4000]
        assert len({match.task_id for match in pending.broker.admin.iter_messages()}) == 5000
        ids = frozenset(f"{prefix}{number}" for number in (0, 1999, 2000, 4999))
        assert set(pending.remove(TaskFilter(ids=ids)).ids) == ids


@pytest.mark.parametrize("options", [{}, {"countdown": 3600}], ids=["ready", "delayed"])
def test_page_of_large_messages_is_bounded_in_bytes(app: Any, options: Any) -> None:
    add_backlog(app, 60, args=["x" * (PAGE_BYTES // 5)], **options)
    with open_searchable_admin(app.celeriac.plan) as admin:
        with limit_searches(10**6) as whole:
            assert len(admin.search_messages("xxxx")) == 60
        with limit_searches(10**6) as first:
            admin.search_messages("xxxx", at_most=1)
    assert 0 < first.read < whole.read / 3


@pytest.mark.parametrize("app", ["sqlite", "postgres"], indirect=True)
def test_filtered_listing_reads_bounded_pages(app: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("celeriac.transports.sql._ROWS_PER_SEARCH", 50)
    ready, delayed = add_backlog(app, 300), add_backlog(app, 120, countdown=3600)
    add_backlog(app, 3, "low", priority=9)
    last = TaskFilter(ids=frozenset([f"{ready}299"]))
    with PendingTasks.of(app) as pending:
        scan = pending.broker.scan
        with limit_searches(100):
            assert len(list(scan(TaskFilter(), "low"))) == 3
            assert next(scan(TaskFilter(), "default")).state == "scheduled"
            with pytest.raises(SearchStopped):
                list(scan(last, "default"))
        assert len(list(scan(last, "default"))) == 1
        assert len(list(scan(TaskFilter(), "default"))) == 420
    with app.connection() as connection:
        channel = connection.default_channel
        assert (
            channel.find_delayed_task_message(["default"], f"{delayed}119").headers["id"] == f"{delayed}119"
        )
        assert channel.find_delayed_task_message(["default"], f"{ready}0") is None
        assert sum(map(len, channel.hide_and_revoke_matching(["default"], TaskFilter(), 2e10))) == 420


def test_countdown_is_not_waiting_time(app: Any) -> None:
    plan = app.celeriac.plan
    eta = datetime.now(UTC) + timedelta(seconds=1)
    app.send_task("shop.later", queue="default", countdown=3600)
    for _ in range(3):
        app.send_task("shop.import_row", queue="default", eta=eta)
    with app.connection() as connection:
        # The fetch makes the other two ready.
        eventually(lambda: connection.default_channel.basic_get("default")).ack()

    report = queues(System(plan), letters={})[0]
    due, later = read_backlog(System.loaded(plan, app), "default").tasks

    assert report.oldest_age_s <= time.time() - eta.timestamp()
    assert due.waiting_since >= eta.timestamp()
    assert later.waiting_since is None


def test_open_chords_are_listed_in_pages(app: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("sql_chords", "redis.chords"):
        monkeypatch.setattr(f"celeriac.backends.{module}._IDS_PER_READ", 4)
    task, chords = app.tasks["shop.import_row"], app.backend.chords
    failed, *ids = (chord([task.s(1), task.s(2)], task.s()).delay().parent.id for _ in range(11))
    chords.mark_failed(failed)
    assert chords.list_open_chords() == dict.fromkeys(ids, (2, 0))
    assert len(chords.list_open_chords(at_most=5)) == 5
    assert (chords.read_progress(ids[-1]), chords.read_progress(failed)) == ((2, 0), None)


def test_backlog_is_read_once_for_all_waiting_chords(app: Any) -> None:
    task = app.tasks["shop.import_row"]
    add_backlog(app, 1500)
    for _ in range(10):
        chord([task.s(1) | task.s(), task.s(2) | task.s()], task.s()).delay()
    add_backlog(app, 1500)
    with limit_searches(10**6) as limit:
        assert find_chords_with_lost_tasks(app.celeriac.plan, app) == []
    assert 1500 < limit.read <= 3020


@on_redis
def test_console_does_not_repeat_a_long_search_on_each_refresh(app: Any) -> None:
    add_backlog(app, 50_000)
    with closing(ConsoleContext(app.celeriac.plan, lambda: app)) as context, PendingTasks.of(app) as pending:
        first, second = (
            context.cached_read(
                "task", lambda: pending.find("unknown"), ttl_s=0, timeout_s=60
            ).value_or_raise()
            for _ in range(2)
        )
    assert second is first


@on_redis
def test_twenty_queues_are_counted_in_a_few_requests(app: Any, own_redis: str) -> None:
    add_backlog(app, 10)
    with closing(QueueReader(System(app.celeriac.plan))) as reader, Redis.from_url(own_redis) as client:
        reader.read()
        with client.monitor() as monitor:
            assert reader.read().queues[0].ready == 10
            client.echo("end")
            requests = 0
            while (command := monitor.next_command())["command"] != "ECHO end":
                requests += command["client_type"] != "lua"
    assert requests < 20


@on_redis
def test_full_redis_shows_its_queues_and_what_fills_it(app: Any, own_redis: str) -> None:
    plan, prefix = app.celeriac.plan, add_backlog(app, 3000, countdown=3600)
    add_backlog(app, 37)
    assert read_full_server(plan) is None
    with Redis.from_url(own_redis) as client:
        client.select(1)
        client.mset({f"celery-task-meta-{number}": "x" * 2000 for number in range(5000)})
        client.config_set("maxmemory", "8mb")

    report = queues(System(plan), letters={})[0]
    results, delayed, *_ = read_full_server(plan).contents

    assert (report.ready, report.delayed, report.unseen) == (37, 3000, ())
    assert (results.kind, results.size_bytes) == ("task results", pytest.approx(10e6, rel=0.2))
    assert delayed.kind == 'delayed tasks in queue "default"'
    with PendingTasks.of(app) as pending:
        assert pending.find(f"{prefix}5").task.state == "scheduled"


@on_redis
def test_blocked_tasks_that_fill_redis_are_found_among_many_keys(app: Any, own_redis: str) -> None:
    requests = (ConcurrencyPermitRequest("shop:a", 0, str(number), number) for number in range(2000))
    get_flow_control(app).store.permits.park_tasks([ParkTaskRequest(it, "a", b"x" * 5000) for it in requests])
    with Redis.from_url(own_redis) as client:
        client.mset(dict.fromkeys(map(str, range(30_000)), ""))
        client.config_set("maxmemory", "8mb")

    largest, *others = read_full_server(app.celeriac.plan).contents

    assert (largest.kind, largest.size_bytes) == ("blocked tasks", pytest.approx(11e6, rel=0.2))
    assert [share.kind for share in others if share.is_foreign] == ["other keys in database 0"]


@pytest.mark.parametrize("coordination_url", ["sqlite", "redis", "postgres"], indirect=True)
def test_many_blocked_tasks_are_counted_and_listed_in_pages(
    coordination: Coordination, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("celeriac.coordination.sql.parked.COUNTED_MAX", 100)
    sizes = {"shop:a": 3, "shop:b": 1200, "shop:c": 5}
    parked = [
        ParkTaskRequest(ConcurrencyPermitRequest(name, 0, f"{name}{n:04}", n // 7), name, b"x" * 3000)
        for name, size in sizes.items()
        for n in range(size)
    ]
    coordination.permits.park_tasks(parked)

    summaries = coordination.permits.summarize_parked_groups("shop:", 0, Mock())
    listed = coordination.permits.iter_parked_messages("shop:")

    assert {summary.group: summary.parked for summary in summaries} == pytest.approx(sizes, rel=0.1)
    assert [message.ticket for message in listed] == [entry.applicant.ticket for entry in parked]
    for name in sizes:
        own = [entry.applicant.ticket for entry in parked if entry.group == name]
        assert [each.ticket for each in coordination.permits.iter_parked_messages("shop:", [name])] == own
    usages = coordination.permits.estimate_limit_usage(list(sizes))
    assert {usage.limit: usage.parked for usage in usages} == pytest.approx(sizes, rel=0.1)
    assert {usage.limit for usage, is_estimated in usages.items() if is_estimated} == {
        summary.group for summary in summaries if summary.is_estimated
    }


@pytest.mark.full
def test_pages_show_a_long_queue(app: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    relax_timeouts(monkeypatch)
    prefix = add_backlog(app, 21_000)
    add_backlog(app, 6000, countdown=3600)
    keep(app.celeriac.plan, letter())
    expected = {
        **dict.fromkeys(
            ("/", "/failures", "/tasks", "/queues/default", f"/tasks/{prefix}9"), "shop.import_row"
        ),
        **{
            f"/{name}": "</html>"
            for name in ("queues", "metrics", "workers", "schedules", "workflows", "limits")
        },
    }
    with served(app.celeriac.plan, app) as url:
        for path, text in expected.items():
            with urlopen(url + path, timeout=90) as page:
                assert text in page.read().decode(), path
