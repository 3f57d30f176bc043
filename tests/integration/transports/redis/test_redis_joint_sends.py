"""Retries and chain steps share a script with the results of their tasks, and are never stored after them."""

from __future__ import annotations

import pytest
from redis import Redis

from celeriac import Queue
from celeriac.errors import BrokerUnavailable, ResultsUnavailable
from celeriac.tasks.policy import apply_policies_to_all_tasks
from celeriac.transports.redis.client import Client
from servers.buffered_runs import install_manual_buffer, next_step, run_in_worker
from servers.failing import failing
from servers.inline_shop import Shop
from servers.redis_server import running_redis


@pytest.fixture
def server(tmp_path):
    with running_redis(tmp_path) as running:
        yield running


@pytest.fixture
def client(server):
    with Redis.from_url(server.url) as opened:
        yield opened


@pytest.fixture
def buffer(monkeypatch):
    return install_manual_buffer(monkeypatch)


@pytest.fixture
def app(request, tmp_path, server, client, buffer):
    """An app whose first follow-ups have been sent, because those are never deferred."""

    def echo(value=None):
        return value

    def sends():
        shop.a.delay()
        return client.llen("default")

    def retries(self):
        raise self.retry(countdown=0)

    queues = {"default": Queue(), "other": Queue(), "bounded": Queue(max_length=1000)}
    results = server.database(getattr(request, "param", 0))
    shop = Shop(tmp_path, broker=server.url, results=results, queues=queues)
    shop.task(echo)
    shop.task(retries, bind=True)
    shop.task(sends)
    with shop.app as app:
        apply_policies_to_all_tasks(app)
        for queue in [*queues] * 2:
            run_in_worker(app, "echo", "first", chain=next_step(app, queue=queue))
            buffer.flush()
        client.delete(*queues, "celery-task-meta-first")
        yield app


def count_stored(client):
    return client.llen("default"), len(client.keys("celery-task-meta-*"))


@pytest.mark.parametrize("maxmemory", [0, 1], ids=["with-room", "full"])
def test_follow_ups_and_results_of_a_batch_are_one_script(app, client, buffer, maxmemory):
    client.config_set("maxmemory", maxmemory)
    client.config_resetstat()
    for number in range(3):
        run_in_worker(app, "echo", f"step-{number}", chain=next_step(app))
        run_in_worker(app, "retries", f"retry-{number}")
    buffer.flush()
    assert count_stored(client) == (6, 6)
    assert client.info("commandstats")["cmdstat_evalsha"]["calls"] == 1


def test_send_by_a_tasks_own_code_is_stored_when_delay_returns(app):
    assert run_in_worker(app, "sends", "parent", chain=next_step(app)) == 1


@pytest.mark.parametrize(
    ("app", "reason"),
    [(0, "unbuffered"), (0, "acked"), (0, "bounded"), (0, "unused"), (0, "large"), (1, "results elsewhere")],
    indirect=["app"],
)
def test_chain_step_is_stored_at_once_if_it_cannot_wait(app, client, buffer, monkeypatch, reason):
    if reason == "unbuffered":
        buffer.end()
    app.tasks["echo"].acks_late = reason != "acked"
    monkeypatch.setattr(buffer, "defer_write", pytest.fail)
    queue, priority = "bounded" if reason == "bounded" else "default", 3 * (reason == "unused")
    step = next_step(app, "x" * (100_000 if reason == "large" else 1), queue=queue, priority=priority)
    run_in_worker(app, "echo", "step", chain=step)
    assert list(map(client.llen, client.keys(f"{queue}*"))) == [1]


@pytest.mark.parametrize("is_stored", [False, True])
def test_unconfirmed_follow_ups_are_stored_once(app, client, buffer, is_stored):
    run_in_worker(app, "echo", "one", chain=next_step(app))
    outage = BrokerUnavailable("BROKER-030", "the connection is lost")
    with (
        failing(Client, "_send_and_read_reply", outage, loses_reply=is_stored),
        pytest.raises(ResultsUnavailable),
    ):
        buffer.flush()
    run_in_worker(app, "echo", "two", chain=next_step(app))
    buffer.flush()
    assert count_stored(client) == (2, 2)


def test_result_is_not_stored_while_its_next_step_is_rejected(app, client, buffer):
    client.set("default", "not a list")
    run_in_worker(app, "echo", "step", chain=next_step(app))
    with pytest.raises(ResultsUnavailable, match="RESULT-036"):
        buffer.flush()
    client.delete("default")
    assert count_stored(client) == (0, 0)
    buffer.flush()
    assert count_stored(client) == (1, 1)


def test_a_rejected_step_does_not_repeat_the_others_of_its_batch(app, client, buffer):
    client.set("other", "not a list")
    for queue in ("default", "other"):
        run_in_worker(app, "echo", queue, chain=next_step(app, queue=queue))
    for _ in range(2):
        with pytest.raises(ResultsUnavailable, match="RESULT-036"):
            buffer.flush()
    client.delete("other")
    buffer.flush()
    assert (count_stored(client), client.llen("other")) == ((1, 2), 1)
