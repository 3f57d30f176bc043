"""A process is refused before it uses another store than its deployment's, on every broker."""

import json
import math
import shutil
import uuid
from contextlib import closing, nullcontext
from functools import partial
from types import SimpleNamespace

import psycopg
import pytest
from celery import chord, group
from celery.app.task import Context
from kombu import Queue as KombuQueue
from redis import Redis

from celeriac import Policy, outbox
from celeriac.app.checks import process as process_checks
from celeriac.app.deployment import store_record
from celeriac.app.deployment.broker_notes import BrokerNotes, note_name
from celeriac.app.deployment.store_record import RECORDED_STORES, StoreRecord
from celeriac.cli import move
from celeriac.cli.services import _pass_start_checks
from celeriac.control.policies.pausing import pause
from celeriac.control.storage.moving import forget_former_stores, move_between_brokers, move_coordination
from celeriac.deadletters import DeadLetterRecorder
from celeriac.deadletters.publisher import dead_letter_queue
from celeriac.errors import CommandError, OtherStore, StartRefused
from celeriac.plan import Queue
from celeriac.records import DeadLetterStore, LetterFilter
from celeriac.redaction import redacted
from celeriac.runtime import System
from support.deployments import PATIENCE, run_chores

pytestmark = pytest.mark.sampled(one_in=4)

slow = pytest.mark.slow
BROKERS = [
    "sqlite",
    "redis",
    "postgres",
    *(pytest.param(it, marks=slow) for it in ("cluster", "rabbitmq", "sqs")),
]
LIMITED = {"mail": Policy(concurrency=1)}


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
def test_process_with_another_server_is_refused_until_the_record_is_replaced(process, redis_server):
    ours, other = redis_server.database(2), redis_server.database(3)
    process("worker", coordination=ours)
    process(coordination=ours).send_task("mail")
    for role in ("worker", "beat"):
        with pytest.raises(OtherStore, match="CELERIAC_COORDINATION"):
            process(role, coordination=other)
    sender = process(coordination=other, tasks=LIMITED)
    sender.send_task("plain")
    with pytest.raises(OtherStore):
        sender.send_task("mail")

    [replaced] = StoreRecord(sender.celeriac.plan).replace(RECORDED_STORES)
    assert replaced.name == "coordination"
    sender.send_task("mail")
    with pytest.raises(OtherStore):
        process("worker", coordination=ours)


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
def test_closed_broker_refuses_new_processes_of_its_plan_only(process):
    running = process("worker")
    StoreRecord(running.celeriac.plan).close_broker()
    running.send_task("mail")
    process(name="blog").send_task("mail")
    with pytest.raises(StartRefused, match="APP-860"):
        process().send_task("mail")
    with pytest.raises(StartRefused, match="APP-860"):
        process("worker")
    assert StoreRecord(running.celeriac.plan).reopen_broker()
    process().send_task("mail")


def test_sender_with_only_the_brokers_url_is_warned_and_then_refused(process, postgres_url, caplog):
    process("worker", state=postgres_url)
    process(host="web").send_task("plain")
    assert "calls that need this store will be refused: APP-861" in caplog.text
    with pytest.raises(OtherStore, match="coordination store"):
        process(host="web", tasks=LIMITED).send_task("mail")


def test_server_keeps_its_identity_at_another_address(process, redis_server, postgres_url):
    stores = {"results": redis_server.database(2), "state": postgres_url}
    renamed = {name: url.replace("127.0.0.1", "localhost") for name, url in stores.items()}
    assert all(stores[name] != renamed[name] for name in stores)
    for role in ("worker", "recorder", "sender"):
        process(role, **stores)
        process(role, host="second", **renamed)


def test_restored_file_keeps_its_identity(process, tmp_path):
    process("recorder")
    shutil.copytree(tmp_path / "first", tmp_path / "restored")
    process("recorder", host="restored")
    with pytest.raises(OtherStore, match="a file on another host") as refused:
        process("recorder", host="empty")
    assert refused.value.is_on_other_host


@pytest.mark.full
def test_check_and_doctor_report_what_would_be_refused(process, project, broker, redis_server):
    made = project()
    plan = f'[celeriac]\nname = "shop"\nbroker = "{broker["broker"]}"\n'
    made.write("celeriac.toml", f'{plan}results = "{redis_server.database(3)}"\n[queues.default]\n')
    process("worker", results=redis_server.database(2))
    process("recorder")

    checked = json.loads(made.celeriac("check", "--pending", "--json").stdout)
    assert [
        (it["severity"], it["at"].partition(",")[0]) for it in checked["problems"] if it["code"] == "APP-861"
    ] == [
        ("error", "[celeriac].results"),
        ("warning", "[celeriac].state"),
    ]
    diagnosed = json.loads(made.celeriac("doctor", "--json").stdout)
    assert sorted(it["level"] for it in diagnosed["findings"] if it["code"] == "APP-861") == [
        "advice",
        "trouble",
    ]


def test_redis_that_has_restarted_empty_is_accepted(process, redis_server):
    store = redis_server.database(2)
    process("worker", coordination=store)
    with Redis.from_url(store) as client:
        client.flushdb()
    process("worker", coordination=store)
    process("worker", coordination=store.replace("127.0.0.1", "localhost"))


def test_unavailable_store_refuses_nobody(process, redis_server):
    process("worker", coordination=redis_server.database(2))
    process("worker", coordination="redis://127.0.0.1:1/0")
    with pytest.raises(OtherStore):
        process("worker", coordination=redis_server.database(3))


def test_hosts_may_have_their_own_files_unless_they_need_them(process):
    files = {"coordination": "sqlite:///store.db", "results": "sqlite:///results.db", "is_adopted": True}
    for host in ("first", "second"):
        process("worker", host=host, **files)
    process(host="web", **files).send_task("mail")
    process("worker", tasks=LIMITED, **files)
    process("worker", host="third", **files)
    for role in ("worker", "beat"):
        with pytest.raises(OtherStore):
            process(role, host="second", tasks=LIMITED, **files)


def test_result_is_not_awaited_in_another_hosts_file(process):
    results = "sqlite:///results.db"
    process("worker", results=results)
    assert process(results=results).send_task("mail").state == "PENDING"
    result = process(host="web", results=results).send_task("mail")
    with pytest.raises(OtherStore, match="result backend"):
        result.get(timeout=1)
    with pytest.raises(OtherStore, match="result backend"):
        result.ready()
    with pytest.raises(OtherStore, match="result backend"):
        process("worker", host="second", results=results)


@slow
@pytest.mark.parametrize("broker", ["rabbitmq", "sqs"], indirect=True)
def test_policy_needs_a_named_store_if_the_broker_cannot_be_one(process):
    process("worker", environment="production")
    with pytest.raises(StartRefused, match=r'(?s)PLAN-860.*mail.*coordination = "sqlite:///'):
        process("worker", tasks=LIMITED, environment="production")
    process("worker", tasks=LIMITED, environment="production", coordination="sqlite:///.celeriac/records.db")


@slow
@pytest.mark.parametrize("broker", ["rabbitmq"], indirect=True)
def test_worker_with_default_results_starts_on_a_new_disk_and_only_readers_elsewhere_are_refused(process):
    process("worker")
    process("worker", host="second")
    for host, refusal in (
        ("second", nullcontext()),
        ("first", pytest.raises(OtherStore, match="result backend")),
    ):
        app = process(host=host)
        app.send_task("mail")
        with refusal:
            chord([app.signature("mail")], app.signature("total"), app=app).delay()


@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
def test_direct_outbox_insert_into_a_closed_broker_is_refused(process, broker, monkeypatch):
    monkeypatch.setattr("celeriac.publish.outbox.destination.LOOKUP_WAIT_S", PATIENCE.total_seconds())
    running = process("worker")
    running.send_task("mail")
    StoreRecord(running.celeriac.plan).close_broker()
    with psycopg.connect(broker["broker"]) as connection, outbox(connection):
        running.send_task("mail")
        with pytest.raises(StartRefused, match="APP-860"):
            process().send_task("mail")


def test_supervised_beat_with_schedules_is_refused_instead_of_staying_idle(process, monkeypatch):
    monkeypatch.setattr("celeriac.cli.services.is_supervised", lambda: True)
    files = {"coordination": "sqlite:///coordination.db"}
    process("beat", **files)
    on_new_disk = process(host="second", **files)
    on_new_disk.conf.beat_schedule = {"bill": {"task": "bill", "schedule": 60}}
    with pytest.raises(OtherStore, match="new disk"):
        _pass_start_checks(on_new_disk, "beat")


def fail_in(app, queue, *, names_plan=True):
    """Publish a dead letter, as a worker of `app` or, without the plan's name, as a transport would."""
    death = {"letter": uuid.uuid4().hex, "reason": "failed", "queue": queue, "died_at": 1.0}
    if names_plan:
        message = SimpleNamespace(
            body=b"[[], {}, {}]",
            headers={"task": f"{queue}.work", "id": uuid.uuid4().hex},
            properties={},
            content_type="application/json",
            content_encoding="utf-8",
        )
        app.celeriac.sink.publish_dead_letter(message, reason="failed", queue=queue)
        app.celeriac.sink.close()
        return
    letters = dead_letter_queue(app, "celeriac.dead")
    with app.connection_for_write() as connection:
        headers = {"task": f"{queue}.work", "id": uuid.uuid4().hex, "celeriac-death": json.dumps(death)}
        connection.Producer().publish([], routing_key=letters.name, declare=[letters], headers=headers)


def recorded_queues(app, folder, **options):
    with closing(DeadLetterStore(f"sqlite:///{folder}/letters.db", folder)) as records:
        DeadLetterRecorder(app, records).record_queued_letters(**options)
        return [letter.queue for letter in records.find(LetterFilter(), 10)]


@pytest.mark.parametrize("names_plan", [True, False])
@pytest.mark.parametrize("broker", BROKERS, indirect=True)
def test_plans_on_one_broker_record_only_their_own_dead_letters(process, tmp_path, eventually, names_plan):
    blog, billing = (process(host=name, name=name, queues={name: Queue()}) for name in ("blog", "billing"))
    fail_in(billing, "billing", names_plan=names_plan)
    fail_in(blog, "blog", names_plan=names_plan)
    eventually(lambda: recorded_queues(blog, tmp_path / "blog"))
    assert recorded_queues(blog, tmp_path / "blog") == ["blog"]
    assert eventually(lambda: recorded_queues(billing, tmp_path / "billing")) == ["billing"]


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
def test_copied_dead_letters_stay_in_the_broker(process, tmp_path, eventually):
    app = process()
    for _ in range(2):
        fail_in(app, "default")
    for host in ("one-off", "another", "third", "fourth"):
        eventually(lambda host=host: len(recorded_queues(app, tmp_path / host, only_copies=True)) == 2)
    eventually(lambda: recorded_queues(app, tmp_path / "first") == ["default", "default"])
    assert recorded_queues(app, tmp_path / "late") == []


def pause_queue(app):
    pause(System.loaded(app.celeriac.plan, app), ["queue:default"], None)


def test_action_is_refused_if_it_would_not_reach_the_workers(process, redis_server):
    process("worker", coordination=redis_server.database(2))
    with pytest.raises(OtherStore):
        pause_queue(process(host="laptop"))
    pause_queue(process(host="laptop", coordination=redis_server.database(2)))


@pytest.mark.parametrize(
    "broker", ["sqlite", "redis", "postgres", pytest.param("rabbitmq", marks=slow)], indirect=True
)
def test_move_closes_an_idle_broker_and_a_move_back_opens_it(process, broker, redis_server):
    old, new = broker["broker"], redis_server.database(2)
    sender = process()
    sender.send_task("mail")
    assert move_between_brokers(sender.celeriac.plan, old, new).is_closed
    with pytest.raises(StartRefused, match="APP-860"):
        process().send_task("mail")
    assert move_between_brokers(process(broker=new).celeriac.plan, new, old).queues == {"default": 1}
    process().send_task("mail")
    assert forget_former_stores(process(broker=new).celeriac.plan).is_reopened
    process(broker=new).send_task("mail")


def fail_chord(app):
    """Fail a chord's only part, as a worker does."""
    header = group([app.signature("part")], app=app)
    chord(header, app.signature("total"), app=app).delay()
    with app.connection_for_read() as connection:
        message = KombuQueue("default")(connection.default_channel).get(accept=["json"])
        request = Context(message.headers, chord=message.decode()[2]["chord"])
        app.backend.mark_as_failure(request.id, ValueError(), request=request)
        app.celeriac.sink.publish_dead_letter(message, reason="failed", queue="default")
        app.celeriac.sink.close()
        message.ack()


@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize("broker", ["redis", "postgres"], indirect=True)
def test_move_keeps_a_failed_chord_until_its_dead_letter_is_resolved(process, redis_server, is_recorded):
    app = process()
    plan = app.celeriac.plan
    fail_chord(app)
    assert app.backend.chords.list_open_chords() == {}
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        if is_recorded:
            DeadLetterRecorder(app, records).record_queued_letters()
        with pytest.raises(CommandError, match=r"UP-962.*1 unfinished chord"):
            move_between_brokers(plan, plan.broker, redis_server.database(2))
        DeadLetterRecorder(app, records).record_queued_letters()
        assert records.discard_all(records.ids(LetterFilter()))
    assert move_between_brokers(plan, plan.broker, redis_server.database(2)).unseen == ()


@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
def test_move_counts_the_dead_letters_of_records_that_change_with_the_broker(process, redis_server):
    app = process()
    plan = app.celeriac.plan
    fail_in(app, "default")
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        DeadLetterRecorder(app, records).record_queued_letters()
    [left] = move_between_brokers(plan, plan.broker, redis_server.database(2)).unseen
    assert f'1 dead letter. To keep them, set state = "{redacted(plan.state)}"' in left
    kept = process(state=plan.state, coordination=redis_server.database(2)).celeriac.plan
    assert move_between_brokers(kept, plan.broker, redis_server.database(2)).unseen == ()


def test_deployment_recovers_from_a_lost_records_file(process, tmp_path):
    state = "sqlite:///records.db"
    process("recorder", host="lost", state=state)
    with pytest.raises(OtherStore, match="celeriac move --forget"):
        process("recorder", state=state)
    assert forget_former_stores(process(state=state).celeriac.plan).replaced == ["[celeriac].state"]
    process("recorder", state=state)


@pytest.mark.full
def test_worker_that_cannot_read_its_store_leaves_the_record(process, redis_server, monkeypatch):
    ours, other = redis_server.database(2), redis_server.database(3)
    process("worker", coordination=ours)
    with monkeypatch.context() as patch:
        patch.setattr(store_record, "read_identity", lambda *_: None)
        process("worker", coordination=other)
    process("worker", coordination=ours)
    with pytest.raises(OtherStore):
        process("worker", coordination=other)


@pytest.mark.parametrize("broker", BROKERS[1:], indirect=True)
def test_running_worker_restores_a_lost_record(process, redis_server):
    worker = process("worker", coordination=redis_server.database(2))
    plan = worker.celeriac.plan
    with BrokerNotes(plan).open() as notes:
        for name in ("id", *RECORDED_STORES):
            notes.delete(note_name(plan, name))
    run_chores(worker)
    process("worker", coordination=redis_server.database(2).replace("127.0.0.1", "localhost"))
    with pytest.raises(OtherStore):
        process("worker", coordination=redis_server.database(3))


def test_every_key_has_the_configured_prefix(process, broker):
    options = {"global_keyprefix": "shop:"}
    celery = {"broker_transport_options": options, "result_backend_transport_options": options}
    process("worker", celery=celery, coordination=f"{broker['broker']}?global_keyprefix=shop:")
    with Redis.from_url(broker["broker"]) as client:
        assert {key[:5] for key in client.scan_iter()} == {b"shop:"}


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
def test_closed_broker_refuses_a_running_sender(process, monkeypatch):
    monkeypatch.setattr(process_checks, "_seconds_until_next_look", lambda *_, **__: 0)
    sender = process()
    sender.send_task("mail")
    sender.send_task("mail")
    StoreRecord(sender.celeriac.plan).close_broker()
    with pytest.raises(StartRefused, match="APP-860"):
        sender.send_task("mail")
    StoreRecord(sender.celeriac.plan).reopen_broker()
    sender.send_task("mail")


@pytest.mark.parametrize(
    ("broker", "wait_s"), [("redis", 3), pytest.param("rabbitmq", 61, marks=slow)], indirect=["broker"]
)
def test_move_announces_its_wait_and_takes_what_was_sent_before_the_senders_noticed(
    process, redis_server, monkeypatch, capsys, wait_s
):
    def send_late(seconds):
        assert f"waiting {wait_s} s for running senders" in capsys.readouterr().err
        assert seconds == wait_s
        sender.send_task("mail")

    monkeypatch.setattr(process_checks, "_seconds_until_next_look", lambda *_, **__: math.inf)
    monkeypatch.setattr(move, "time", SimpleNamespace(sleep=send_late))
    sender = process()
    sender.send_task("mail")
    plan = sender.celeriac.plan
    wait = partial(move._wait_for_senders, plan.broker)
    moved = move_between_brokers(plan, plan.broker, redis_server.database(2), wait_for_senders=wait)
    assert moved.queues == {"default": 2}


@pytest.mark.full
def test_new_coordination_store_is_accepted_after_its_move(process, redis_server):
    pause_queue(process("worker", tasks=LIMITED))
    keys = {"coordination": redis_server.database(2), "tasks": LIMITED}
    with pytest.raises(OtherStore, match="celeriac move --coordination"):
        process("worker", **keys)
    app = process(**keys)
    assert move_coordination(System.loaded(app.celeriac.plan, app), redis_server.database(1)).others == (
        "1 pause",
    )
    process("worker", **keys)
