"""Fixtures for the tests that run real workers."""

import gc
from collections.abc import Iterator

import pytest

from servers.redis_server import RedisServer, running_redis

BROKERS = ["sqlite", "redis", "rabbitmq", pytest.param("postgres", marks=pytest.mark.full)]


@pytest.fixture(params=BROKERS)
def stores(request: pytest.FixtureRequest) -> dict[str, str]:
    """The URLs of empty stores for each kind of broker. Each kind is paired with a different executor."""
    if request.param == "redis":
        redis = request.getfixturevalue("redis_server")
        redis.flush()
        return redis_stores(redis)
    return other_stores(request)


@pytest.fixture(scope="module", params=BROKERS)
def shared_stores(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, str]]:
    """Like `stores`, for workers that all tests of a module share."""
    if request.param == "redis":
        # Other tests of the module may flush the session's server.
        with running_redis(tmp_path_factory.mktemp("redis")) as redis:
            yield redis_stores(redis)
            # AsyncResult.__del__ unsubscribes, and would keep retrying if the server had already stopped.
            gc.collect()
    else:
        yield other_stores(request)


def redis_stores(redis: RedisServer) -> dict[str, str]:
    url = redis.database(4)
    return {"broker": url, "results": url, "coordination": redis.database(5), "executor": "processes"}


def other_stores(request: pytest.FixtureRequest) -> dict[str, str]:
    if request.param == "postgres":
        url = request.getfixturevalue("postgres_server").new_database()
        return {"broker": url, "results": url, "coordination": url, "executor": "processes"}
    return rabbitmq_stores(request) if request.param == "rabbitmq" else sqlite_stores()


def rabbitmq_stores(request: pytest.FixtureRequest) -> dict[str, str]:
    url = request.getfixturevalue("rabbitmq_server").new_vhost()
    store = request.getfixturevalue("postgres_server").new_database()
    return {"broker": url, "results": store, "coordination": store, "executor": "threads"}


def sqlite_stores() -> dict[str, str]:
    return {
        "broker": "sqlite:///.celeriac/broker.db",
        "results": "sqlite:///.celeriac/results.db",
        "coordination": "sqlite:///.celeriac/coordination.db",
        "executor": "prefork",
    }
