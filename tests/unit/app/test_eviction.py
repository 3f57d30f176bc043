"""A Redis server that would evict tasks is refused before a task is accepted."""

from contextlib import closing

import pytest
from redis import Redis

from celeriac import Plan, create_app
from celeriac.app.checks.eviction import find_evicting_servers
from celeriac.errors import StartRefused
from servers.redis_server import running_redis


@pytest.fixture
def server(tmp_path):
    with running_redis(tmp_path) as server, Redis.from_url(server.url) as client:
        client.config_set("maxmemory", "1gb", "maxmemory-policy", "allkeys-lru")
        yield server, client


def test_first_send_is_refused_until_the_policy_is_changed(server, tmp_path):
    server, client = server
    with closing(create_app(Plan(broker=server.url, folder=tmp_path))) as app:
        with pytest.raises(StartRefused, match="maxmemory-policy noeviction"):
            app.send_task("work", queue="default")
        assert not client.llen("default")
        client.config_set("maxmemory-policy", "noeviction")
        app.send_task("work", queue="default")
    assert client.llen("default") == 1


@pytest.mark.parametrize(
    "command",
    ["CONFIG SET maxmemory 0", "CONFIG SET maxmemory-policy volatile-lru", "ACL SETUSER default -info"],
)
def test_server_that_is_not_known_to_evict_tasks_passes(server, command):
    server, client = server
    plan = Plan(broker=server.url)
    assert len(list(find_evicting_servers(plan, ["broker", "coordination", "results"], 30))) == 1
    client.execute_command(*command.split())
    assert list(find_evicting_servers(plan, ["broker", "coordination", "results"], 30)) == []
