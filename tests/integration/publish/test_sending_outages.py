"""During a broker outage, a send fails at its deadline or stores the task in the spool."""

import json
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord, group
from kombu.exceptions import OperationalError
from redis import Redis

from celeriac import NotSent, PartlySent, Plan, Queue, create_app, send_many
from celeriac.errors import QueueFull
from celeriac.message.codec import ATTEMPT, decode_record
from celeriac.plan import Sending, Spool
from celeriac.publish.amqp import open_spool
from celeriac.publish.draining import drain_spool, make_stored_message_sender
from faults.redis_faults import FaultyRedis
from faults.refusing import AWAY
from support.project import PLAN

DEADLINE_S = 3.0
SLACK_S = 2.0
#: The deadline for tests that never wait for it, so that a stall cannot fail a send to a healthy broker.
PATIENT_S = 60.0


def _app(
    broker: str, folder: Path, *, spool: Spool | None = None, deadline_s: float = DEADLINE_S, **plan: Any
) -> Celery:
    from datetime import timedelta

    sending = Sending(deadline=timedelta(seconds=deadline_s), spool=spool)
    app = create_app(
        Plan(name="away", broker=broker, results="cache+memory://", folder=folder, sending=sending, **plan)
    )

    @app.task(name="away.add", shared=False)
    def add(x: int = 0, y: int = 0) -> int:
        return x + y

    return app


@pytest.fixture
def by_hand(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the drain thread, so that the test decides when the spool is drained."""
    monkeypatch.setattr("celeriac.publish.draining._POLL_INTERVAL_S", 3600.0)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FaultyRedis]:
    folder = tmp_path / "redis"
    folder.mkdir()
    faulty = FaultyRedis(folder)
    yield faulty
    faulty.kill()


def _waiting(server: FaultyRedis) -> list[str]:
    """Return the ids of the pending tasks, oldest first."""
    with Redis.from_url(server.url) as client:
        return [json.loads(raw)["headers"]["id"] for raw in reversed(client.lrange("celery", 0, -1))]


def _kept(app: Celery) -> int:
    spool = open_spool(app.celeriac.plan)  # type: ignore[attr-defined]
    assert spool is not None
    return spool.stats().tasks


@pytest.mark.full(except_for=["redis"])
@pytest.mark.parametrize(
    "broker", [f"redis://:secret@{AWAY}/0", f"amqp://me:secret@{AWAY}//"], ids=["redis", "rabbitmq"]
)
def test_unreachable_broker_error_names_the_task_queue_and_address(
    broker: str, tmp_path: Path, time_budget
) -> None:
    app = _app(broker, tmp_path)
    began = time.monotonic()
    with pytest.raises(NotSent) as raised:
        app.tasks["away.add"].delay()
    time_budget(time.monotonic() - began, DEADLINE_S + SLACK_S)
    said = str(raised.value)
    assert isinstance(raised.value, OperationalError)  # what Celery's callers catch
    assert raised.value.code == "SEND-001"
    assert '"celery"' in said
    assert "away.add[" in said
    assert AWAY in said
    assert "Nothing was sent" in said
    assert "secret" not in said


def test_send_to_a_frozen_server_fails_at_the_deadline(
    server: FaultyRedis, tmp_path: Path, time_budget
) -> None:
    app = _app(server.url, tmp_path)
    add = app.tasks["away.add"]
    first = add.delay()
    with server.frozen():
        began = time.monotonic()
        with pytest.raises(NotSent, match="may have taken"):
            add.delay()
        time_budget(time.monotonic() - began, DEADLINE_S + 1.0)
    last = add.delay()
    assert {first.id, last.id} <= set(_waiting(server))


def test_send_succeeds_after_a_short_outage(server: FaultyRedis, tmp_path: Path) -> None:
    app = _app(server.url, tmp_path, deadline_s=PATIENT_S)
    add = app.tasks["away.add"]
    add.delay()
    server.kill()
    server.start()
    add.delay()
    assert len(_waiting(server)) == 2


def test_send_to_a_locked_database_fails_at_the_deadline(tmp_path: Path, time_budget) -> None:
    app = _app("sqlite:///broker.db", tmp_path)
    add = app.tasks["away.add"]
    add.delay()
    lock = sqlite3.connect(tmp_path / "broker.db", isolation_level=None)
    lock.execute("BEGIN IMMEDIATE")
    began = time.monotonic()
    with pytest.raises(NotSent, match="locked"):
        add.delay()
    time_budget(time.monotonic() - began, DEADLINE_S + 2.0)
    lock.execute("ROLLBACK")
    lock.close()
    add.delay()


def test_a_full_queue_that_blocks_is_waited_for_until_the_deadline(tmp_path: Path, time_budget) -> None:
    app = _app("sqlite:///broker.db", tmp_path, queues={"small": Queue(max_length=1)})
    add = app.tasks["away.add"]
    add.delay()
    began = time.monotonic()
    with pytest.raises(QueueFull):
        add.delay()
    assert time.monotonic() - began >= DEADLINE_S
    time_budget(time.monotonic() - began, DEADLINE_S + SLACK_S)


def test_spooled_tasks_are_sent_in_order_after_the_outage(
    server: FaultyRedis, tmp_path: Path, eventually: Callable[..., object]
) -> None:
    app = _app(server.url, tmp_path, spool=Spool(), deadline_s=PATIENT_S)
    add = app.tasks["away.add"]
    ids = [add.delay().id]
    server.kill()
    ids += [add.delay(i).id for i in range(5)]
    ids += [result.id for result in send_many(add.s(i) for i in range(20))]
    ids += [result.id for result in group(add.s(i) for i in range(20)).apply_async()]
    assert _kept(app) == 45
    server.start()
    eventually(lambda: _kept(app) == 0, within=60)
    assert _waiting(server) == ids


def test_spool_does_not_duplicate_a_task_whose_reply_was_lost(
    server: FaultyRedis, tmp_path: Path, eventually: Callable[..., object]
) -> None:
    app = _app(server.url, tmp_path, spool=Spool())
    add = app.tasks["away.add"]
    add.delay()
    with server.frozen():
        # The server reads the message from its socket when it resumes, but the sender has timed out by then.
        late = add.delay().id
        assert _kept(app) == 1
    eventually(lambda: _kept(app) == 0, within=60)
    assert _waiting(server).count(late) == 1


def test_full_spool_error_reports_its_size(tmp_path: Path) -> None:
    app = _app(f"redis://{AWAY}/0", tmp_path, spool=Spool(max_size=4096), deadline_s=0.5)
    add = app.tasks["away.add"]
    with pytest.raises(NotSent) as raised:
        for _ in range(10):
            add.delay()
    assert raised.value.code == "SEND-003"
    assert "of 4096 bytes" in str(raised.value)
    assert 1 <= _kept(app) <= 4


def test_unrelated_database_is_not_used_as_a_spool(tmp_path: Path) -> None:
    other = sqlite3.connect(tmp_path / "other.db")
    other.execute("CREATE TABLE mine (x)")
    other.commit()
    other.close()
    app = _app(f"redis://{AWAY}/0", tmp_path, spool=Spool(path="other.db"))
    with pytest.raises(NotSent, match="different kind of database") as raised:
        app.tasks["away.add"].delay()
    assert raised.value.code == "SEND-004"
    assert sqlite3.connect(tmp_path / "other.db").execute("SELECT name FROM sqlite_master").fetchall() == [
        ("mine",)
    ]


def test_retry_is_not_spooled(tmp_path: Path) -> None:
    app = _app(f"redis://{AWAY}/0", tmp_path, spool=Spool())
    with pytest.raises(NotSent):
        app.tasks["away.add"].apply_async(retries=1)
    assert _kept(app) == 0


@pytest.mark.full
def test_control_command_fails_with_the_kombu_error(tmp_path: Path) -> None:
    app = _app(f"redis://{AWAY}/0", tmp_path, spool=Spool())
    with pytest.raises(OperationalError) as raised:
        app.control.broadcast("ping")
    assert not isinstance(raised.value, NotSent)
    assert _kept(app) == 0


def _cut_off(app: Celery, count: int) -> None:
    """Keep tasks in the spool, as if the broker were away."""
    spool = open_spool(app.celeriac.plan)  # type: ignore[attr-defined]
    elsewhere = _app(f"redis://{AWAY}/0", app.celeriac.plan.folder, spool=Spool())  # type: ignore[attr-defined]
    for i in range(count):
        elsewhere.tasks["away.add"].delay(i)
    assert spool is not None


def test_unreadable_record_is_quarantined_and_blocks_nothing(
    by_hand: None, server: FaultyRedis, tmp_path: Path, eventually: Callable[..., object]
) -> None:
    app = _app(server.url, tmp_path, spool=Spool(), deadline_s=PATIENT_S)
    _cut_off(app, 3)
    spool = open_spool(app.celeriac.plan)  # type: ignore[attr-defined]
    assert spool is not None
    with sqlite3.connect(spool.path) as db:
        db.execute("UPDATE records SET payload = x'00ff' WHERE id = 2")
    drain_spool(spool, make_stored_message_sender(app))
    assert len(_waiting(server)) == 2
    assert spool.stats().aside == 1
    assert "cannot be read" in spool.quarantined_errors()[0][1]


def test_one_process_drains_at_a_time(by_hand: None, server: FaultyRedis, tmp_path: Path) -> None:
    app = _app(server.url, tmp_path, spool=Spool(), deadline_s=PATIENT_S)
    _cut_off(app, 3)
    spool = open_spool(app.celeriac.plan)  # type: ignore[attr-defined]
    assert spool is not None
    with spool.try_acquire_drain_lock() as is_mine:
        assert is_mine
        assert drain_spool(spool, make_stored_message_sender(app)) == 0
    assert drain_spool(spool, make_stored_message_sender(app)) == 3


DRAIN_AND_DIE = """
import os, signal, sys
from celeriac import create_app, Plan
from celeriac.message.codec import ATTEMPT, decode_record
from celeriac.plan import Sending, Spool
from celeriac.publish.amqp import open_spool
from celeriac.publish.draining import drain_spool, make_stored_message_sender
from contextlib import closing
from pathlib import Path

plan = Plan(name="away", broker=sys.argv[1], folder=Path(sys.argv[2]), sending=Sending(spool=Spool()))
app, spool = create_app(plan), open_spool(plan)
spool.remove = lambda numbers: os.kill(os.getpid(), signal.SIGKILL)
drain_spool(spool, make_stored_message_sender(app))
"""


@pytest.mark.full(except_for=["redis"])
@pytest.mark.parametrize("kind", ["redis", "sqlite"])
def test_drainer_killed_after_sending_duplicates_nothing(
    by_hand: None, kind: str, server: FaultyRedis, tmp_path: Path
) -> None:
    broker = server.url if kind == "redis" else f"sqlite:///{tmp_path}/broker.db"
    app = _app(broker, tmp_path, spool=Spool(), deadline_s=PATIENT_S)
    _cut_off(app, 4)
    killed = subprocess.run(
        [sys.executable, "-c", DRAIN_AND_DIE, broker, str(tmp_path)], check=False, timeout=100
    )
    assert killed.returncode == -signal.SIGKILL
    spool = open_spool(app.celeriac.plan)  # type: ignore[attr-defined]
    assert spool is not None
    assert drain_spool(spool, make_stored_message_sender(app)) == 4
    with app.connection_for_read() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 4


@pytest.mark.full(except_for=["sqlite"])
@pytest.mark.parametrize("kind", ["redis", "sqlite"])
def test_a_full_queue_that_spools_takes_its_tasks_when_there_is_room(
    by_hand: None, kind: str, server: FaultyRedis, tmp_path: Path
) -> None:
    broker = server.url if kind == "redis" else f"sqlite:///{tmp_path}/broker.db"
    queues = {"small": Queue(max_length=2, when_full="spool"), "other": Queue()}
    app = _app(broker, tmp_path, spool=Spool(), deadline_s=PATIENT_S, queues=queues)
    add = app.tasks["away.add"]
    for i in range(5):
        add.delay(i)
    send_many([add.s(5), add.s(6).set(queue="other")])
    spool = open_spool(app.celeriac.plan)  # type: ignore[attr-defined]
    assert spool is not None
    send = make_stored_message_sender(app)

    def waits(queue: str) -> int:
        with app.connection_for_read() as connection:
            return connection.default_channel.queue_declare(queue, passive=True).message_count

    assert waits("small") == 2
    assert waits("other") == 1
    assert spool.stats().tasks == 4
    assert drain_spool(spool, send) == 0
    app.control.purge()
    with app.connection_for_write() as connection:
        connection.default_channel.queue_purge("small")
    drain_spool(spool, send)
    assert waits("small") == 2
    assert spool.stats().tasks == 2


@pytest.mark.full(except_for=["False-sqlite", "True-sqlite"])
@pytest.mark.parametrize("kind", ["redis", "sqlite", "postgres"])
@pytest.mark.parametrize("is_in_doubt", [False, True])
def test_spooled_batch_that_is_longer_than_its_queue_is_sent_in_parts(
    by_hand: None, kind: str, is_in_doubt: bool, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    if kind == "sqlite":
        broker = f"sqlite:///{tmp_path}/broker.db"
    elif kind == "redis":
        broker = request.getfixturevalue("server").url
    else:
        broker = request.getfixturevalue("postgres_url")
    queues = {"small": Queue(max_length=2, when_full="spool")}
    app = _app(broker, tmp_path, spool=Spool(), deadline_s=PATIENT_S, queues=queues)
    ids = [result.id for count in (5, 3) for result in send_many([app.tasks["away.add"].s()] * count)]
    spool, send, received = open_spool(app.celeriac.plan), make_stored_message_sender(app), []
    if is_in_doubt:
        _mark_as_unconfirmed(spool)

    with app.connection_for_read() as connection:
        for _ in range(4):
            assert drain_spool(spool, send) == 2
            while message := connection.default_channel.basic_get("small", no_ack=True):
                received.append(message.headers["id"])

    assert received == ids
    assert _kept(app) == 0


@pytest.mark.parametrize("when_full", ["block", "reject"])
def test_batch_that_is_longer_than_its_queue_is_spooled_during_an_outage(
    by_hand: None, when_full: Any, tmp_path: Path
) -> None:
    queues = {"small": Queue(max_length=2, when_full=when_full)}
    app = _app(f"redis://{AWAY}/0", tmp_path, spool=Spool(), queues=queues)
    send_many([app.tasks["away.add"].s()] * 3)
    assert _kept(app) == 3
    spool = open_spool(app.celeriac.plan)
    spool.remove([record.number for record in spool.pending_records(0, 10)])


def test_unconfirmed_batch_that_could_have_fit_is_not_split(by_hand: None, tmp_path: Path) -> None:
    queues = {"small": Queue(max_length=2, when_full="spool")}
    app = _app(
        f"sqlite:///{tmp_path}/broker.db", tmp_path, spool=Spool(), deadline_s=PATIENT_S, queues=queues
    )
    app.tasks["away.add"].delay()
    send_many([app.tasks["away.add"].s()] * 2)
    spool = open_spool(app.celeriac.plan)
    _mark_as_unconfirmed(spool)

    assert drain_spool(spool, make_stored_message_sender(app)) == 0
    assert _kept(app) == 2


def _mark_as_unconfirmed(spool: Any) -> None:
    """Store each record again as it would be after a send whose reply was lost."""
    for record in spool.pending_records(0, 100):
        batch = decode_record(record.payload)
        for message in batch:
            message.properties[ATTEMPT] = (f"{record.number:032x}", 1, len(batch))
        spool.store_messages(batch)
        spool.remove([record.number])


def test_partly_sent_chord_fails(server: FaultyRedis, tmp_path: Path) -> None:
    app = create_app(
        Plan(
            name="away",
            broker=server.url,
            results=f"sqlite:///{tmp_path}/results.db",
            folder=tmp_path,
            queues={"default": Queue(max_length=1500, when_full="reject")},
        )
    )
    app.set_current()

    @app.task(name="away.part", shared=False)
    def part(x: int) -> int:
        return x

    @app.task(name="away.body", shared=False)
    def body(values: list[int]) -> int:
        return sum(values)

    with pytest.raises(PartlySent) as raised:
        chord([part.s(i) for i in range(2000)], body.s().set(task_id="the-body")).apply_async(
            task_id="the-body"
        )
    assert len(raised.value.sent) == 1000
    assert len(raised.value.unsent) == 1000
    assert app.AsyncResult("the-body").state == "FAILURE"


def test_worker_drains_the_spool_of_an_exited_sender(
    by_hand: None, project: Callable[..., Any], eventually: Callable[..., object]
) -> None:
    made = project(plan=f"{PLAN}\n[sending.spool]\n")
    folder = made.folder
    sender = create_app(
        Plan(
            name="gone",
            broker=f"redis://{AWAY}/0",
            results="cache+memory://",
            folder=folder,
            queues={"default": Queue()},
            sending=Sending(spool=Spool()),
        )
    )
    sender.send_task("shop.add", (1, 2))
    assert _kept(sender) == 1
    worker = made.start_celeriac("worker", "web")
    worker.wait_for_log("tasks sent from the spool")
    assert _kept(sender) == 0


RETRYING_TASKS = """\
import os, time
from celery import shared_task

@shared_task(name="shop.flaky", bind=True)
def flaky(self):
    if self.request.retries:
        return "done"
    open("started", "w").close()
    while not os.path.exists("locked"):
        time.sleep(0.05)
    raise self.retry(countdown=0)
"""


@pytest.mark.full
@pytest.mark.parametrize("executor", ["prefork", "threads", "processes"])
def test_task_waits_until_its_retry_can_be_published(project, eventually, executor: str) -> None:
    plan = f"""
        [celeriac]
        imports = ["shop_tasks"]
        [queues.default]
        [pools.web]
        queues = ["default"]
        executor = "{executor}"
        concurrency = 1
        [sending]
        deadline = "2s"
    """
    shop = project(plan=plan, tasks=RETRYING_TASKS)
    task_id = json.loads(shop.celeriac("send", "shop.flaky", "--json").stdout)["task_id"]
    worker = shop.start_celeriac("worker", "web")
    eventually((shop.folder / "started").exists)
    with closing(sqlite3.connect(shop.folder / ".celeriac/broker.db", timeout=60)) as broker:
        broker.execute("BEGIN EXCLUSIVE")
        shop.write("locked", "")
        worker.wait_for_log("keeps its message")
    eventually(lambda: "succeeded" in worker.log or "is now dead letter" in worker.log)
    assert "dead letter" not in worker.log
    assert f"shop.flaky[{task_id}] succeeded" in worker.log
