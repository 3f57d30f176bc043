"""Celery's own purge releases the turns and the claims of the calls that it deletes."""

import pytest

from applications.crash_shop import broker_url
from applications.inline_shop import Shop
from celeriac import Policy, Queue, Unique
from celeriac.flow import get_flow_control


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def broker(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/broker.db"
    if request.param == "postgres":
        return request.getfixturevalue("postgres_url")
    server = request.getfixturevalue("redis_server")
    server.flush()
    return server.url


def test_an_ordered_key_continues_after_a_purge(tmp_path, broker):
    ordered = Policy(concurrency=1, ordered=True, key="key")
    plan = {"broker": broker, "coordination": broker.replace("broker.db", "flow.db")}
    shop = Shop(tmp_path, ordered, **plan)
    # Like `celery purge`, this app has not imported the task or its policy.
    operator = Shop(tmp_path, **plan)
    with shop.app, operator.app:
        purged = shop.a.delay("purged")
        shop.a.delay("blocked")
        shop.b.delay("plain")
        assert operator.app.control.purge() == 2
        shop.a.delay("later")
        assert shop.work(until=lambda: "later" in shop.ran) == ["blocked", "later"]
        assert purged.state == "REVOKED"


@pytest.mark.parametrize("queue_of_other_app", ["default", "other"])
def test_only_the_app_of_a_queue_ends_its_calls(tmp_path, queue_of_other_app):
    broker = f"sqlite:///{tmp_path}/broker.db"

    def make_other_app(name):
        (folder := tmp_path / name).mkdir()
        return Shop(folder, broker=broker, queues={queue_of_other_app: Queue()}).app

    older = make_other_app("older")
    shop = Shop(tmp_path, Policy(unique=Unique()), broker=broker, queues={"default": Queue()})
    with older, shop.app, make_other_app("newer") as newer:
        for app in (older, newer):
            get_flow_control(app).store.load_document("creates the store")
        purged = shop.a.delay("refresh")
        if queue_of_other_app == "default":
            assert shop.app.control.purge() == 1
        else:
            with newer.connection_for_write() as connection:
                assert connection.default_channel.queue_purge("default") == 1
        assert purged.state == "REVOKED"
        assert shop.a.delay("refresh").id != purged.id


@pytest.mark.slow
def test_a_purge_of_rabbitmq_releases_a_claim(tmp_path, request):
    stores = {"broker": broker_url("rabbitmq", request), "coordination": broker_url("redis", request)}
    shop = Shop(tmp_path, Policy(unique=Unique()), **stores)
    with shop.app:
        purged = shop.a.delay("refresh")
        assert shop.a.delay("refresh").id == purged.id
        shop.b.delay("plain")
        assert shop.app.control.purge() == 2
        assert shop.a.delay("refresh").id != purged.id
        assert shop.work(until=lambda: shop.ran) == ["refresh"]
        assert purged.state == "REVOKED"
