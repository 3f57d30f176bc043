"""The Redis clients of a slot take turns on one connection."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from redis import Redis

from celeriac.connections import redis_sharing
from celeriac.connections.redis import open_redis
from celeriac.connections.redis_scripts import ScriptRunner
from celeriac.connections.scripts import LuaScript
from celeriac.transports.redis.client import Client


@pytest.fixture
def url(redis_server):
    redis_sharing.share_connections()
    yield redis_server.database(3)
    for shared in redis_sharing._sharing.pop().connections.values():
        shared.connection.disconnect()


def test_every_kind_of_client_uses_the_same_connection(url):
    first, second = open_redis(url), open_redis(url, options={"socket_timeout": 9})
    assert ScriptRunner(first.connection_pool).run(LuaScript("return 1"), ["key"], []) == 1
    broker = Client(open_redis(url).connection_pool, "test")
    assert first.client_id() == second.client_id() == broker.run_command("CLIENT", "ID")


def test_another_database_has_its_own_connection(url, redis_server):
    one, other = open_redis(url), open_redis(redis_server.database(4))
    one.set("shared", "one")
    other.set("shared", "other")
    assert (one.get("shared"), other.get("shared")) == (b"one", b"other")


def test_threads_read_their_own_replies(url):
    def echo(number):
        client = open_redis(url)
        return all(client.echo(f"{number} {turn}") == f"{number} {turn}".encode() for turn in range(200))

    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(echo, range(4)))


def test_subscription_keeps_its_connection_without_blocking_other_clients(url):
    client = open_redis(url)
    with client.pubsub(ignore_subscribe_messages=False) as subscription:
        subscription.subscribe("news")
        assert subscription.get_message(timeout=30)["type"] == "subscribe"
        with ThreadPoolExecutor(1) as thread:
            assert thread.submit(client.publish, "news", "one").result(60) == 1
        assert subscription.get_message(timeout=30)["data"] == b"one"
    assert client.ping()


def test_reply_of_an_interrupted_call_never_reaches_the_next_caller(url):
    client = open_redis(url)
    connection = redis_sharing.borrow(client.connection_pool)
    connection.send_command("BLPOP", "nothing", 1)
    redis_sharing.give_back(connection)
    assert client.echo("mine") == b"mine"


def test_connection_that_the_server_closed_is_opened_again(url):
    client = open_redis(url)
    closed = client.client_id()
    with Redis.from_url(url) as admin:
        admin.client_kill_filter(_id=closed)
    assert client.client_id() != closed
