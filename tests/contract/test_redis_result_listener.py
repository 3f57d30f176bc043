"""All of a process's waits for results on Redis share one subscription."""

import asyncio
import gc
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from uuid import uuid4

import pytest
from celery import Celery, uuid
from celery.exceptions import TimeoutError  # noqa: A004
from celery.result import GroupResult

import celeriac
from celeriac.backends import BACKENDS
from celeriac.backends.redis import consumer
from celeriac.connections import redis_subscriber
from celeriac.tasks.typed import waiting
from faults.network_proxy import NetworkLink


@contextmanager
def app_with_results_at(url):
    with Celery("listener", broker="memory://", backend=url, set_as_current=False) as app:
        app.loader.override_backends = BACKENDS
        yield app
        app.backend.result_consumer.stop()


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def app(request, redis_server):
    redis_server.flush()
    with app_with_results_at(f"{redis_server.database(1)}?protocol={request.param}") as app:
        yield app


@pytest.fixture
def client(app):
    return app.backend.client


@pytest.fixture
def without_rereads(monkeypatch):
    """Make only a notification end a wait before its timeout."""
    monkeypatch.setattr(consumer, "REREAD_S", 3600)
    monkeypatch.setattr(waiting, "NOTIFIED_INTERVAL_S", 3600)


def subscribers(app, task_id):
    return app.backend.client.pubsub_numsub(app.backend.get_key_for_task(task_id))[0][1]


def finish_once_subscribed(app, task_id, value):
    return lambda: subscribers(app, task_id) and app.backend.mark_as_done(task_id, value)


@pytest.mark.usefixtures("without_rereads")
def test_single_result_needs_no_other_request_or_thread(app, monkeypatch):
    app.backend.mark_as_done("stored", 1)
    monkeypatch.setattr(app.backend, "mget", None)
    monkeypatch.setattr(threading.Thread, "start", None)
    assert app.AsyncResult("stored").get() == 1
    assert app.AsyncResult("published").get(on_interval=finish_once_subscribed(app, "published", 2)) == 2


@pytest.mark.usefixtures("without_rereads")
def test_threads_groups_and_coroutines_share_one_connection(app, client, eventually):
    # The connection of an earlier test may still be subscribed to that test's ids.
    a, b, c, d = ids = [uuid() for _ in range(4)]
    with ThreadPoolExecutor(5) as threads:
        waits = [
            *(threads.submit(lambda name=name: app.AsyncResult(name).get()) for name in (a, a, b)),
            threads.submit(lambda: GroupResult("group", list(map(app.AsyncResult, (b, c))), app=app).get()),
            threads.submit(lambda: asyncio.run(celeriac.result_of(app.AsyncResult(d)))),
        ]
        try:
            eventually(lambda: all(subscribers(app, name) for name in ids))
            assert [subscribers(app, name) for name in ids] == [1, 1, 1, 1]
            assert max(int(each["sub"]) for each in client.client_list("pubsub")) >= len(ids)
        finally:
            for name in ids:
                app.backend.mark_as_done(name, name)
    assert [wait.result() for wait in waits] == [a, a, b, [b, c], d]


@pytest.mark.usefixtures("without_rereads")
def test_threads_can_wait_on_one_backend(app, eventually):
    results = [app.AsyncResult(f"task-{number}") for number in range(8)]
    with ThreadPoolExecutor(8) as threads:
        values = threads.map(lambda result: result.get(), results)
        for number, result in enumerate(results):
            eventually(lambda result=result: subscribers(app, result.id))
            app.backend.mark_as_done(result.id, number)
        assert list(values) == list(range(8))


@pytest.mark.usefixtures("without_rereads")
def test_silent_connection_is_replaced_and_the_missed_result_is_read(redis_server, monkeypatch, eventually):
    redis_server.flush()
    monkeypatch.setattr(redis_subscriber, "PING_AFTER_S", 0.1)
    with (
        NetworkLink(redis_server.url) as link,
        app_with_results_at(link.url) as app,
        app_with_results_at(redis_server.url) as direct,
        ThreadPoolExecutor(1) as thread,
    ):
        wait = thread.submit(lambda: app.AsyncResult("missed").get())
        eventually(lambda: subscribers(direct, "missed"))
        link.forget()
        direct.backend.mark_as_done("missed", 1)
        assert wait.result() == 1


def test_message_of_an_earlier_subscription_is_not_taken_for_the_result(app):
    result = app.AsyncResult("again")
    while not subscribers(app, "again"):
        with pytest.raises(TimeoutError):
            result.get(timeout=0.01)
    app.backend.mark_as_done("again", "old")
    result.forget()
    app.backend.mark_as_done("again", "new")
    assert app.AsyncResult("again").get(timeout=60) == "new"


def test_subscriptions_of_a_finished_thread_end(app, eventually):
    def give_up():
        while not subscribers(app, "never"):
            with pytest.raises(TimeoutError):
                app.AsyncResult("never").get(timeout=0.01)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(give_up).result()
    app.backend.mark_as_done("next", 1)

    def ends_with_the_next_wait():
        # This does nothing while another thread is collecting, so one attempt is not enough.
        gc.collect()
        assert app.AsyncResult("next").get(timeout=60) == 1
        return not subscribers(app, "never")

    eventually(ends_with_the_next_wait)


@pytest.mark.usefixtures("without_rereads")
def test_every_state_reaches_on_message(app):
    seen = []

    def report_progress():
        if not seen and subscribers(app, "steps"):
            for step in range(3):
                app.backend.store_result("steps", step, "PROGRESS")
            app.backend.mark_as_done("steps", 3)

    app.AsyncResult("steps").get(
        on_interval=report_progress, on_message=lambda meta: seen.append(meta["result"])
    )
    assert seen == [0, 1, 2, 3]


def test_timeout_of_zero_reads_the_result_once(app):
    app.backend.mark_as_done("done", 1)
    assert app.AsyncResult("done").get(timeout=0) == 1
    with pytest.raises(TimeoutError):
        app.AsyncResult("pending").get(timeout=0)


def test_no_subscription_remains_after_a_result_arrives(app, client, eventually):
    app.backend.mark_as_done("done", 1)
    assert app.AsyncResult("done").get(timeout=60) == 1
    key = app.backend.get_key_for_task("done")
    eventually(lambda: client.pubsub_numsub(key) == [(key, 0)])


def test_result_whose_id_is_a_uuid_arrives(app):
    task_id = uuid4()
    assert app.AsyncResult(task_id).get(60, on_interval=finish_once_subscribed(app, str(task_id), 1)) == 1


def test_result_can_be_awaited_again_after_a_timeout(app):
    result = app.AsyncResult("slow")
    with pytest.raises(TimeoutError):
        result.get(timeout=0.05)
    app.backend.mark_as_done("slow", 1)
    assert result.get(timeout=60) == 1


@pytest.mark.usefixtures("without_rereads")
def test_result_arrives_after_a_lost_connection(app, client):
    def disconnect_and_finish():
        if subscribers(app, "task"):
            client.client_kill_filter(_type="pubsub")
            app.backend.mark_as_done("task", 2)

    assert app.AsyncResult("task").get(on_interval=disconnect_and_finish) == 2


def test_timeout_applies_while_the_server_does_not_respond(app, client):
    os.kill(pid := client.info()["process_id"], signal.SIGSTOP)
    try:
        with pytest.raises(TimeoutError):
            app.AsyncResult("task").get(timeout=0.3)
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


def test_result_that_is_cancelled_while_it_is_being_subscribed_leaves_no_subscription(
    app, monkeypatch, eventually
):
    results = app.backend.result_consumer
    listener = results._inbox.listener
    change = listener.change

    def change_after_cancelling(keys, callback, *, is_wanted):
        if is_wanted:
            results.cancel_for("cancelled")
        change(keys, callback, is_wanted=is_wanted)

    monkeypatch.setattr(listener, "change", change_after_cancelling)
    results.consume_from("cancelled")
    results.consume_from("kept")
    eventually(lambda: results.drain_events(timeout=0.01) or subscribers(app, "kept"))
    assert subscribers(app, "cancelled") == 0
