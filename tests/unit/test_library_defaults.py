"""A library's default does not limit a worker by accident."""

import threading
from types import SimpleNamespace

import pytest

from celeriac.connections.redis import open_redis
from celeriac.observe import tracing


@pytest.mark.parametrize("url", ["redis://127.0.0.1:1", "redis://127.0.0.1:1;redis://127.0.0.1:2"])
def test_a_redis_pool_makes_a_connection_for_every_caller(url):
    pool = open_redis(url, options={}).connection_pool
    assert len({pool.make_connection() for _ in range(300)}) == 300


def test_a_redis_pool_keeps_the_limit_of_its_url():
    assert (
        open_redis("redis://127.0.0.1:1?max_connections=7", options={}).connection_pool.max_connections == 7
    )


def test_a_process_does_not_wait_for_an_exporter_that_keeps_retrying(monkeypatch):
    monkeypatch.setattr(tracing, "_FLUSH_MS", 10)
    may_end = threading.Event()
    ended = []
    provider = SimpleNamespace(force_flush=lambda _: ended.append(may_end.wait(60)))
    tracing.Tracer.flush(SimpleNamespace(_provider=provider))
    assert not ended
    may_end.set()
