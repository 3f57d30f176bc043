"""What `celery inspect stats`, `inspect conf` and `celery report` reply contains no broker password."""

import pickle
from types import SimpleNamespace

import pytest
from celery.worker.consumer.connection import Connection as ConnectionStep

from celeriac import Plan, create_app


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://shop:S3cr%40tPw@db.example:6432/shop",
        "postgres://shop:S3cr%40tPw@one.example:5432,two.example:5432/shop",
        "postgresql+psycopg://shop:S3cr%40tPw@db.example/shop?schema=jobs",
        "redis://:S3cr%40tPw@one.example/0;redis://:S3cr%40tPw@two.example/0",
        "redis+cluster://shop:S3cr%40tPw@one.example:7000;two.example:7001/shop",
    ],
)
def test_worker_statistics_hide_the_password(url, tmp_path):
    app = create_app(Plan(broker=url, results="disabled://", folder=tmp_path))
    connection = app.connection_for_read()
    reply = ConnectionStep.info(None, SimpleNamespace(connection=connection))
    assert ".example" in str(reply)
    assert "S3cr" not in str(reply)
    copy = pickle.loads(pickle.dumps(connection))
    assert (copy.hostname, copy.password) == (connection.hostname, connection.password)


@pytest.mark.parametrize("scheme", ["postgresql", "postgres", "postgresql+psycopg"])
def test_settings_of_a_postgres_broker_hide_the_password(scheme, tmp_path):
    app = create_app(Plan(broker=f"{scheme}://shop:S3cr%40tPw@db.example/shop", folder=tmp_path))
    settings = app.conf.table()
    assert "db.example" in settings["broker_url"]
    assert "S3cr" not in str(settings)


def test_banner_shows_a_result_backend_with_several_hosts(tmp_path):
    url = "postgresql://shop:S3cr%40tPw@one.example:5432,two.example:5432/shop"
    backend = create_app(Plan(broker=url, folder=tmp_path)).backend
    assert backend.as_uri() == "postgresql://shop:***@one.example:5432,two.example:5432/shop?schema=celeriac"


def test_banner_shows_a_redis_cluster_with_several_hosts(tmp_path):
    url = "redis+cluster://:S3cr%40tPw@one.example:7000;two.example:7001/shop"
    backend = create_app(Plan(broker=url, folder=tmp_path)).backend
    assert backend.as_uri() == "redis+cluster://:***@one.example:7000;two.example:7001/shop"
