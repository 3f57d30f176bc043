"""A worker that connects to a full Redis drains it. The release check adds one that refuses subscriptions."""

import pytest
from redis import Redis

from applications.crash_shop import CrashShop
from servers.redis_server import running_redis
from support.waiting import eventually


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "gevent"])
def test_new_worker_drains_a_full_server_and_subscribes_afterwards(project, tmp_path, executor):
    with running_redis(tmp_path) as server, Redis.from_url(server.url) as client:
        shop = CrashShop(project, server.url, 1, pool=f'executor = "{executor}"', results=server.url)
        sent = [shop.send("work", key) for key in "abc"]
        client.config_set("maxmemory", 1)
        worker = shop.start_worker()
        assert [result.get(timeout=60) for result in sent] == list("abc")

        client.config_set("maxmemory", 0)
        eventually(shop.app.control.ping)
        eventually(lambda: client.info("stats")["tracking_total_keys"])
        assert shop.send("work", "later").get(timeout=60) == "later"
        assert worker.is_running()
        assert set(shop.count("started").values()) == {1}
