"""Relays exclude each other from the rows of a PostgreSQL outbox without keeping a transaction open."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from unittest.mock import patch

import psycopg
import pytest
from celery import Celery

import celeriac
from celeriac.control.explaining.verdict import describe_unpublished_task
from celeriac.errors import CoordinationUnavailable
from celeriac.flow.permits.reserving import PermitReserver
from celeriac.plan import Plan, Policy, Queue
from celeriac.publish.draining import make_stored_message_sender
from celeriac.publish.outbox import leases
from celeriac.publish.outbox import relay as relays_module
from celeriac.publish.outbox.relay import OutboxRelay, drain_outbox
from celeriac.publish.outbox.store import Outbox
from servers.pgbouncer_server import running_pgbouncer
from support.waiting import eventually


@pytest.fixture(autouse=True)
def without_relay_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OutboxRelay, "wake", lambda *_, **__: None)
    monkeypatch.setattr(OutboxRelay, "wake_when_transaction_ends", lambda *_: None)


def stage_tasks(url: str, folder: Path, count: int) -> Plan:
    """Commit tasks for a bounded queue, which cannot be inserted directly."""
    plan = Plan(broker=url, folder=folder, queues={"default": Queue(max_length=100)})
    with (
        closing(celeriac.create_app(plan)) as app,
        psycopg.connect(url, prepare_threshold=None) as connection,
    ):
        app.connection_for_write().default_channel.ensure_tables()
        with closing(Outbox(plan)) as outbox:
            outbox.create_managed_table()
        with celeriac.outbox(connection):
            for _ in range(count):
                app.send_task("shop.ship")
    return plan


@pytest.fixture
def relays(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[Outbox, Outbox]]:
    monkeypatch.setattr(leases, "LEASE_S", 600.0)
    plan = stage_tasks(postgres_url, tmp_path, 3)
    with closing(Outbox(plan)) as first, closing(Outbox(plan)) as second:
        yield first, second


def lockable_rows(outbox: Outbox) -> list[int]:
    with outbox.lock_pending_rows(0, 10) as records:
        return [record.number for record in records]


def test_relay_publishes_through_a_pooler_with_one_server_connection(
    postgres_url: str, tmp_path: Path
) -> None:
    with running_pgbouncer(postgres_url, tmp_path, sessions=1) as url:
        plan = stage_tasks(url, tmp_path, 3)
        with closing(celeriac.create_app(plan)) as app, closing(Outbox(plan)) as outbox:
            assert drain_outbox(outbox, make_stored_message_sender(app)) == (3, False)


def test_leased_rows_are_skipped_but_still_count_as_pending(relays: tuple[Outbox, Outbox]) -> None:
    first, second = relays
    with first.lock_pending_rows(0, 2):
        assert lockable_rows(second) == [3]
        assert (second.stats().tasks, second.stats().aside, second.retry_quarantined()) == (3, 0, 0)
        assert [error for _, error in second.read_task_rows(0, 10)] == [None] * 3
        first.remove([1])
    assert lockable_rows(second) == [2, 3]


def test_lease_is_renewed_until_its_holder_vanishes(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "LEASE_S", 0.4)
    plan = stage_tasks(postgres_url, tmp_path, 1)
    with (
        closing(Outbox(plan)) as first,
        closing(Outbox(plan)) as second,
        psycopg.connect(postgres_url, autocommit=True) as observer,
        first.lock_pending_rows(0, 10),
    ):
        query = "SELECT trouble FROM celeriac.celeriac_staged"
        lease = observer.execute(query).fetchone()
        eventually(lambda: observer.execute(query).fetchone() != lease)
        monkeypatch.setattr(leases.RowLeases, "renew", lambda *_: None)
        eventually(lambda: lockable_rows(second) == [1])


def test_cancelling_waits_for_the_relay_and_then_excludes_it(relays: tuple[Outbox, Outbox]) -> None:
    relay, command = relays

    def lock_page() -> list[int]:
        with command.read_and_lock_next_page(0, 10) as records:
            assert lockable_rows(relay) == []
            return [record.number for record in records]

    with ThreadPoolExecutor(1) as threads:
        with relay.lock_pending_rows(0, 2):
            page = threads.submit(lock_page)
            assert not wait([page], timeout=0.3).done
            relay.remove([1])
            relay.quarantine(2, "unreadable")
        assert page.result(60) == [2, 3]
    assert relay.quarantined_errors(10) == [(2, "unreadable")]


def test_row_stays_shared_after_the_relay_that_took_it_over_has_given_it_back(
    relays: tuple[Outbox, Outbox], postgres_url: str
) -> None:
    frozen, other = relays
    with frozen.lock_pending_rows(0, 2), psycopg.connect(postgres_url, autocommit=True) as observer:
        observer.execute(
            "UPDATE celeriac.celeriac_staged SET trouble = 'being published until 1 by x' WHERE id = 1"
        )
        assert lockable_rows(other) == lockable_rows(other) == [1, 3]
        assert [other.was_shared(number) for number in (1, 3)] == [True, False]
    assert [frozen.was_shared(number) for number in (1, 2)] == [True, False]
    assert (other.last_leased_row(), other.stats().tasks, other.stats().aside) == (None, 3, 0)


@pytest.fixture
def ledger(postgres_url: str, tmp_path: Path) -> Iterator[Celery]:
    """An app whose outbox has ordered calls for the accounts a, b and a, and then a plain call."""
    policy = Policy(key="account", concurrency=1, ordered=True)
    queues = {"default": Queue(max_length=100)}
    plan = Plan(
        broker=postgres_url, coordination=postgres_url, folder=tmp_path, queues=queues, tasks={"post": policy}
    )
    with closing(celeriac.create_app(plan)) as app:
        with psycopg.connect(postgres_url) as connection, celeriac.outbox(connection):
            for account in "aba":
                app.send_task("post", kwargs={"account": account})
            app.send_task("shop.ship")
        yield app


def test_a_relay_does_not_pass_another_within_a_key(ledger: Celery) -> None:
    plan = ledger.celeriac.plan
    send = make_stored_message_sender(ledger)
    with closing(Outbox(plan)) as first, closing(Outbox(plan)) as second:
        with first.lock_pending_rows(0, 1):
            assert drain_outbox(second, send) == (2, True)
        assert lockable_rows(second) == [1, 3]
        assert drain_outbox(second, send) == (2, False)


def test_relays_keep_the_order_of_calls_whose_key_only_a_worker_can_find(
    ledger: Celery, postgres_url: str
) -> None:
    plan = ledger.celeriac.plan
    with psycopg.connect(postgres_url) as connection, celeriac.outbox(connection):
        ledger.send_task("post", ("c",))
        ledger.send_task("post", ("c",))
    with closing(Outbox(plan)) as first, closing(Outbox(plan)) as second:
        with first.lock_pending_rows(4, 1):
            drain_outbox(second, make_stored_message_sender(ledger))
        assert lockable_rows(second) == [5, 6]


def test_a_quarantined_call_stops_only_its_own_key_and_is_named(
    ledger: Celery, postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("celeriac.publish.outbox.sequences._MAX_EARLIER_ROWS", 2)
    monkeypatch.setattr("celeriac.publish.outbox.store._PAGE_SIZE", 2)
    monkeypatch.setattr(relays_module, "_BATCH_SIZES", {True: 1})
    with psycopg.connect(postgres_url) as connection, celeriac.outbox(connection):
        waiting = ledger.send_task("post", kwargs={"account": "a"})
        ledger.send_task("post", kwargs={"account": "b"})
    operator = celeriac.Operator(ledger)
    send = make_stored_message_sender(ledger)
    with closing(Outbox(ledger.celeriac.plan)) as outbox:
        with outbox.lock_pending_rows(0, 1):
            outbox.quarantine(1, "refused")
        drain_outbox(outbox, send)
        assert lockable_rows(outbox) == [3, 5]

        task = operator.find(waiting.id).task
        [earlier] = task.holders
        assert f"celeriac cancel {earlier}" in describe_unpublished_task(task)[2].text
        operator.cancel(earlier)
        assert drain_outbox(outbox, send) == (2, False)


def test_without_deduplication_an_ordered_row_is_deleted_before_the_next_is_sent(ledger: Celery) -> None:
    plan = ledger.celeriac.plan
    send = make_stored_message_sender(ledger)
    send.takes_once = False
    remaining = []

    def count_rows(sender, *_):
        if sender is send:  # An earlier test may have left a thread that is still forwarding its tasks.
            remaining.append(observer.stats().tasks)

    with (
        closing(Outbox(plan)) as outbox,
        closing(Outbox(plan)) as observer,
        patch.object(type(send), "__call__", count_rows),
    ):
        drain_outbox(outbox, send)
    assert remaining == [4, 3, 2, 1]


def test_ordered_calls_stay_in_the_outbox_while_they_cannot_be_placed(ledger: Celery) -> None:
    outage = CoordinationUnavailable("COORD-006", "down")
    with closing(Outbox(ledger.celeriac.plan)) as outbox:
        with patch.object(PermitReserver, "reserve_permits_and_route", side_effect=outage):
            assert drain_outbox(outbox, make_stored_message_sender(ledger)) == (1, True)
        assert lockable_rows(outbox) == [1, 2, 3]


@pytest.mark.parametrize("takes_once", [True, False])
@pytest.mark.parametrize("process", ["sender", "sender after an outage", "pool process"])
def test_an_exiting_process_finishes_its_send_and_starts_no_other(
    ledger: Celery, monkeypatch: pytest.MonkeyPatch, process: str, takes_once: bool
) -> None:
    relay = OutboxRelay(ledger)
    relay._send = make_stored_message_sender(ledger)
    relay._send.takes_once = takes_once
    if process == "sender after an outage":
        relay._log_relay_error(OSError("down"))
    has_started = Event()
    publish = relay._send._publisher.send_stored_messages

    def publish_during_exit(batch):
        if relay._send.sent_count:
            has_started.set()
            assert relay._exiting.wait(60)
        publish(batch)

    monkeypatch.setattr(relay._send._publisher, "send_stored_messages", publish_during_exit)
    monkeypatch.setattr(relays_module, "_BATCH_SIZES", {True: 1, False: 20})
    monkeypatch.setattr(relays_module, "LEASE_S", 600.0)
    with ThreadPoolExecutor() as pool, closing(Outbox(ledger.celeriac.plan)) as outbox:
        pool.submit(relay._publish_pending_rows)
        assert has_started.wait(60)
        if process == "pool process":
            monkeypatch.setattr(relays_module, "SLOT", SimpleNamespace(is_own_process=True))
            monkeypatch.setattr(relays_module, "_relays", {ledger: relay})
            relays_module._finish_publishing()
        else:
            relay._wait_until_idle()
        assert lockable_rows(outbox) == [3, 4]
    relay._outbox.close()


@pytest.mark.parametrize("takes_once", [True, False])
def test_a_relay_names_the_ordered_call_that_a_dead_one_may_have_sent(
    ledger: Celery, caplog: pytest.LogCaptureFixture, takes_once: bool
) -> None:
    send = make_stored_message_sender(ledger)
    send.takes_once = takes_once
    with closing(Outbox(ledger.celeriac.plan)) as outbox:
        rows = outbox._table
        with outbox._open_connection() as connection:
            connection.execute(rows.update().where(rows.c.id != 2).values(trouble=leases.LAPSED))
            first = connection.execute(rows.select().where(rows.c.id == 1)).one()
            connection.commit()
        assert drain_outbox(outbox, send) == (4, False)
    warnings = [message for message in caplog.messages if "interrupted publisher" in message]
    assert [first.task_id in warning for warning in warnings] == ([] if takes_once else [True])
