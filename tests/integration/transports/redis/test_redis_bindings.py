"""Consumers and channels that have ended leave nothing behind for long."""

import gc
import weakref

import pytest
from kombu import Connection, Exchange, Queue
from redis import Redis

from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.redis import queues


@pytest.mark.parametrize(
    "exchange", [Exchange("celeryev", "fanout"), Exchange("reply.celery.pidbox")], ids=str
)
def test_only_abandoned_temporary_bindings_are_removed(redis_server, monkeypatch, exchange):
    redis_server.flush()
    located = to_kombu_url_and_transport(redis_server.url)
    with (
        Connection(located.url, transport=located.transport) as connection,
        Redis.from_url(redis_server.url) as client,
    ):
        channel = connection.channel()

        def bound():
            return {queue for _, _, queue in channel.get_table(exchange.name)}

        Queue("lasting", exchange).declare(channel=channel)
        for name in ("killed", "alive"):
            Queue(name, exchange, auto_delete=True, expires=60).declare(channel=channel)
        assert bound() == {"lasting", "killed", "alive"}

        deadlines = f"celeriac:bindings:{exchange.name}"
        client.zadd(deadlines, dict.fromkeys(client.zrange(deadlines, 0, -1), 0))
        monkeypatch.setattr(queues, "_BINDING_LIFETIME_S", 0)
        channel.basic_consume("alive", True, print, "tag")
        channel.run_periodic_maintenance()
        assert bound() == {"lasting", "alive"}

        channel.basic_cancel("tag")
        assert bound() == {"lasting"}
        assert not client.exists(deadlines)


def test_closed_channels_are_collected(redis_server):
    located, channels = to_kombu_url_and_transport(redis_server.url), weakref.WeakSet()
    for _ in range(40):
        with Connection(located.url, transport=located.transport) as connection:
            channels.add(connection.default_channel)
    gc.collect()
    assert len(channels) < 20
