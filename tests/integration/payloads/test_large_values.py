"""Large values with real workers, on every broker and executor."""

import os
import signal
import sys
import zlib
from contextlib import closing

import pytest

import celeriac
from applications.payload_shop import PLAN, TASKS
from celeriac.control.deadletters.service import DeadLetterService, letter_filter
from celeriac.payloads import payload_store_of
from celeriac.runtime import System
from servers.s3_bucket import new_bucket

BROKERS = ["sqlite", "redis", "postgres", "rabbitmq", "sqs"]
CRASHING_SENDER = """
import os, celeriac
from celeriac.publish.publisher import Publisher
Publisher.publish_batches_with_retries = lambda *_, **__: os.kill(os.getpid(), 9)
celeriac.create_app().send_task("checksum", ["x" * 10**6])
"""

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def deploy(request, project, tmp_path, monkeypatch):
    def create(broker, executor="processes", grace="2s", settings=""):
        fixture, url, store = request.getfixturevalue, "sqlite:///broker.db", (tmp_path / "store").as_uri()
        match broker:
            case "redis":
                fixture("redis_server").flush()
                url = fixture("redis_server").database(9)
            case "postgres":
                url = fixture("postgres_url")
            case "rabbitmq":
                url = fixture("rabbitmq_server").new_vhost()
            case "sqs":
                url, store = fixture("sqs_server").url, new_bucket(monkeypatch, fixture("sqs_server"))
                settings += f'\n[celery]\nbroker_transport_options = {{ queue_name_prefix = "{os.urandom(4).hex()}-" }}'
        plan = PLAN.format(broker=url, executor=executor, store=store, grace=grace, deadline="30s")
        shop = project(plan=plan + settings, tasks=TASKS)
        # The test's own app only sends by name.
        app = celeriac.create_app(shop.write("sender.toml", (plan + settings).replace('"shop_tasks"', "")))
        request.addfinalizer(app.close)
        return shop, app

    return create


def stored(app):
    return [name for name, _ in payload_store_of(app).objects.list()]


def pass_through_chain_failure_and_replay(shop, app, size, eventually):
    text, broken = os.urandom(size // 2).hex(), shop.write("broken", "")
    expected = zlib.crc32(f"{text}!".encode())
    worker = shop.start_celeriac("worker", "all")
    worker.wait_for_log("ready")
    result = (app.signature("extend", [text]) | app.signature("checksum")).delay()
    assert zlib.crc32(result.parent.get(timeout=200).encode()) == (expected)
    with closing(DeadLetterService(System.loaded(app.celeriac.plan, app))) as letters:
        [letter] = eventually(
            lambda: (letters.record_queued_letters(), letters.page(letter_filter()))[1], every=0.5
        )
        assert (letter.message, len(letter.body) < 1024) == ("broken", True)
        result.parent.forget()
        # Only the dead letter's value and its note remain.
        name = letter.to_message().payload_reference.partition(":")[0]
        eventually(lambda: sorted(stored(app)) == [name, f"{name}.note"], every=0.2)
        broken.unlink()
        assert letters.replay([letter.id]).done
    eventually(lambda: app.AsyncResult(result.id).result == expected, within=200, every=0.2)
    eventually(lambda: not stored(app), every=0.2)


@pytest.mark.full(except_for=["redis"])
@pytest.mark.parametrize("broker", BROKERS)
def test_1_mb_passes_through_a_chain_a_failure_and_a_replay(deploy, broker, eventually):
    pass_through_chain_failure_and_replay(*deploy(broker), 10**6, eventually)


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_100_mb_pass_through_a_chain_a_failure_and_a_replay(deploy, broker, eventually):
    pass_through_chain_failure_and_replay(*deploy(broker, grace="4s"), 10**8, eventually)


@pytest.mark.full
@pytest.mark.parametrize("executor", ["prefork", "threads", "asyncio", "gevent"])
def test_every_executor_loads_and_releases_values(deploy, executor, eventually):
    pass_through_chain_failure_and_replay(*deploy("sqlite", executor), 10**6, eventually)


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_value_of_a_killed_sender_is_deleted_and_that_of_a_delayed_task_is_not(deploy, broker, eventually):
    shop, app = deploy(broker, grace="1s", settings='lost_after = "4s"')
    shop.start_celeriac("worker", "all").wait_for_log("ready")
    delayed = app.send_task("checksum", ["y" * 10**6], countdown=10)
    assert shop.run(sys.executable, "-c", CRASHING_SENDER).returncode == -signal.SIGKILL
    assert delayed.get(timeout=60) == zlib.crc32(b"y" * 10**6)
    eventually(lambda: not stored(app), every=0.2)
