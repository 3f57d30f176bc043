"""Connection settings that application code assigns after `create_app()`."""

import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

import celeriac
from celeriac.plan import Plan, Queue
from celeriac.runtime import runtime_of
from servers.redis_server import running_redis

FILE = "sqlite:///.celeriac/broker.db"
PASSWORD = "only-in-code"


@pytest.fixture(scope="module")
def protected_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_redis(tmp_path_factory.mktemp("redis")) as server, Redis.from_url(server.url) as client:
        client.config_set("requirepass", PASSWORD)
        yield server.url
        client.config_set("requirepass", "")


def create_app_with_fallback(folder: Path, url: str) -> Any:
    app = celeriac.create_app(Plan(brokers=(url, FILE), folder=folder, queues={folder.name: Queue()}))
    assert runtime_of(app).plan.broker == FILE
    return app


@pytest.mark.parametrize("how", ["attribute", "update", "object"])
def test_later_setting_that_the_preferred_broker_needs_ends_the_fallback(
    how: str, protected_url: str, tmp_path: Path
) -> None:
    with create_app_with_fallback(tmp_path, protected_url) as app:
        if how == "attribute":
            app.conf.broker_password = PASSWORD
        elif how == "update":
            app.conf.update(broker_password=PASSWORD)
        else:
            app.config_from_object({"broker_password": PASSWORD})
        assert runtime_of(app).plan.broker == protected_url
        assert app.conf.result_backend.startswith("redis")
        app.send_task("shop.add", ignore_result=True)
        with app.connection_for_read() as connection:
            assert connection.as_uri().startswith("redis://")
            assert connection.default_channel.queue_declare(tmp_path.name, passive=True).message_count == 1


def test_app_that_has_sent_a_task_keeps_its_broker(protected_url: str, tmp_path: Path) -> None:
    with create_app_with_fallback(tmp_path, protected_url) as app:
        app.send_task("shop.add", ignore_result=True)
        app.conf.broker_password = PASSWORD
        assert runtime_of(app).plan.broker == FILE
        assert app.conf.broker_url.startswith("sqlite")


def test_assigned_transport_options_are_added_to_those_of_the_plan(tmp_path: Path) -> None:
    app = celeriac.create_app(Plan(broker="amqp://127.0.0.1:1//", folder=tmp_path, queues={"jobs": Queue()}))
    app.conf.broker_transport_options = {"confirm_publish": True}
    options = app.conf.broker_transport_options
    options["read_timeout"] = 3
    options.update(write_timeout=4)
    effective = app.connection_for_write().transport_options
    assert "jobs" in effective["quorum_queues"]
    assert [effective[name] for name in ("confirm_publish", "read_timeout", "write_timeout")] == [True, 3, 4]
    assert type(pickle.loads(pickle.dumps(app.conf.changes))) is dict


def test_assigned_broker_url_gets_its_own_transport(tmp_path: Path) -> None:
    app = celeriac.create_app(Plan(broker="amqp://127.0.0.1:1//", folder=tmp_path))
    app.conf.broker_url = "redis://127.0.0.1:1/0"
    assert type(app.connection_for_write().transport).__module__ == "celeriac.transports.redis.transport"
    app.conf.broker_url = "memory://"
    assert app.connection_for_write().transport.driver_type == "memory"


def test_assigned_transport_is_kept(tmp_path: Path) -> None:
    app = celeriac.create_app(Plan(broker="redis://127.0.0.1:1/0", folder=tmp_path))
    app.conf.broker_transport = "kombu.transport.redis:Transport"
    assert type(app.connection_for_write().transport).__module__ == "kombu.transport.redis"
    assert "before_acks" not in app.conf.broker_transport_options
