"""Connections of an app on Redis: which transport they take, and how they are named."""

import pytest
from celery import Celery
from kombu.exceptions import OperationalError
from redis import ConnectionError  # noqa: A004

import celeriac


def app_on(broker: str, **conf: object) -> Celery:
    return celeriac.adopt(Celery("t", set_as_current=False), celeriac.Plan(broker=broker, celery=conf))


@pytest.mark.parametrize(
    ("broker", "named"),
    [
        ("redis://:secret@h:6380/3", "redis://:**@h:6380/3"),
        ("rediss://u:secret@h:6380/3?ssl_cert_reqs=required", "rediss://u:**@h:6380/3"),
        ("sentinel://h:26379/1", "sentinel://h:26379/1"),
        ("redis+socket:///run/redis.sock", "redis+socket:///run/redis.sock"),
        ("redis+cluster://:secret@h:7000;h:7001/shop", "redis+cluster://:**@h:7000/shop"),
        ("rediss+cluster://h:7000/shop", "rediss+cluster://h:7000/shop"),
        ("amqp://u:secret@h:5672/v", "amqp://u:**@h:5672/v"),
        ("memory://", "memory://localhost//"),
    ],
)
def test_a_connection_is_named_by_the_scheme_of_the_plan(broker: str, named: str) -> None:
    uri = app_on(broker).connection_for_read().as_uri()
    # kombu 5.7 also masks a password that is not there.
    assert uri == named or uri == named.replace("://", "://:**@")


@pytest.mark.parametrize("broker", ["redis+socket:///run/redis.sock", "redis+cluster://h:7000;h:7001/shop"])
def test_broker_from_celerys_variable_uses_celeriacs_transport(
    broker: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CELERY_BROKER_URL", broker)
    with app_on("redis://other:6379/0").connection_for_write() as connection:
        assert type(connection.transport).__module__.startswith("celeriac.")


@pytest.mark.parametrize("scheme", ["sentinel", "redis+cluster", "rediss+cluster"])
@pytest.mark.parametrize("is_pooled", [False, True])
def test_failover_keeps_celeriacs_transport(scheme: str, is_pooled: bool) -> None:
    app = app_on(f"{scheme}://a:26379/0;{scheme}://b:26379/0")
    connection = app.pool.acquire() if is_pooled else app.connection_for_write()
    before = type(connection.transport)
    connection.maybe_switch_next()
    # The transport queries every address itself, and takes the database from the first.
    assert (connection.hostname, len(connection.alt)) == ("a", 2)
    assert type(connection.transport) is before
    assert before.__module__.startswith("celeriac.")
    connection.maybe_switch_next()
    assert type(connection.transport) is before


@pytest.mark.parametrize("broker", ["redis://127.0.0.1:1/0", "redis+socket:///nowhere/redis.sock"])
def test_sending_without_an_end_of_tries_ends(broker: str) -> None:
    with app_on(broker).connection_for_write() as connection, pytest.raises(OperationalError):
        connection.ensure(None, _unreachable)()


def _unreachable() -> None:
    raise ConnectionError("refused")
