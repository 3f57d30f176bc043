"""Waiting for a single result on Redis."""

import os
import signal

import pytest
from celery import Celery
from celery.exceptions import TimeoutError  # noqa: A004

from celeriac.backends import BACKENDS
from celeriac.backends.redis import watcher
from celeriac.backends.redis.watcher import ResultWatcher


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def app(request, redis_server):
    redis_server.flush()
    url = f"{redis_server.database(1)}?protocol={request.param}"
    with Celery("watcher", broker="memory://", backend=url, set_as_current=False) as app:
        app.loader.override_backends = BACKENDS
        yield app


@pytest.fixture
def client(app):
    return app.backend.client


def test_stored_payload_is_followed_by_published_ones(client, monkeypatch):
    monkeypatch.setattr(watcher, "REREAD_S", 600)
    client.set("key", "first")
    payloads = ResultWatcher(client.connection_pool).watch(b"key", 60)
    assert next(payloads) == b"first"
    client.publish("key", "second")
    assert next(filter(None, payloads)) == b"second"


def test_payload_without_a_notification_is_found_by_the_reread(client, monkeypatch):
    monkeypatch.setattr(watcher, "REREAD_S", 0.01)
    payloads = ResultWatcher(client.connection_pool).watch(b"key", 60)
    assert next(payloads) is None
    client.set("key", "silent")
    assert next(filter(None, payloads)) == b"silent"


def test_unread_message_is_not_attributed_to_the_next_key(client):
    shared = ResultWatcher(client.connection_pool)
    payloads = shared.watch(b"old", 60)
    next(payloads)
    client.publish("old", "late")
    payloads.close()
    assert set(shared.watch(b"new", 0.3)) <= {None}


def test_no_subscription_remains_after_a_result_arrives(app, client, eventually):
    app.backend.mark_as_done("done", 1)
    assert app.AsyncResult("done").get(timeout=60) == 1
    key = app.backend.get_key_for_task("done")
    eventually(lambda: client.pubsub_numsub(key) == [(key, 0)])


def test_result_can_be_awaited_again_after_a_timeout(app):
    result = app.AsyncResult("slow")
    with pytest.raises(TimeoutError):
        result.get(timeout=0.05)
    app.backend.mark_as_done("slow", 1)
    assert result.get(timeout=60) == 1


def test_result_arrives_after_a_lost_connection(app, client):
    def disconnect_and_finish():
        assert client.client_kill_filter(_type="pubsub") > 0
        app.backend.mark_as_done("task", 2)

    assert app.AsyncResult("task").get(timeout=60, on_interval=disconnect_and_finish) == 2


def test_timeout_applies_while_the_server_does_not_respond(app, client):
    app.backend._watcher._connection.socket_timeout = 0.1
    os.kill(pid := client.info()["process_id"], signal.SIGSTOP)
    try:
        with pytest.raises(TimeoutError):
            app.AsyncResult("task").get(timeout=0.3)
        assert not app.backend.result_consumer.subscribed_to
    finally:
        os.kill(pid, signal.SIGCONT)


def test_waiting_also_runs_the_callbacks_of_other_results(app):
    seen = []
    other = app.AsyncResult("other")
    other.then(lambda result: seen.append(result.id))
    app.backend.mark_as_done("other", 1)
    app.backend.mark_as_done("awaited", 2)
    assert app.AsyncResult("awaited").get(timeout=60) == 2
    assert seen == ["other"]
