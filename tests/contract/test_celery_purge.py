"""Celery's own purge ends the turns of the ordered calls that it deletes."""

import pytest

from applications.inline_shop import Shop
from celeriac import Policy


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
    # Under the usual name, an earlier test's app would take part in the purge, and keep the result in its own store.
    plan = {"name": "purged", "broker": broker, "coordination": broker.replace("broker.db", "flow.db")}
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
