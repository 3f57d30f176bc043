"""`celeriac check` and Django's `check --deploy` report a refusal before the deploy."""

import sys

import pytest
from redis import Redis

from servers.redis_server import running_redis

MANAGE = """\
import os
import sys

from django.conf import settings
from django.core.management import execute_from_command_line

cache = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["CELERY_BROKER_URL"]}
settings.configure(INSTALLED_APPS=["celeriac.integrations.django"], SECRET_KEY="test", CACHES={"default": cache})
execute_from_command_line(sys.argv)
"""


@pytest.mark.full
@pytest.mark.slow
def test_both_commands_ask_the_servers_in_a_fresh_checkout(project, tmp_path):
    with running_redis(tmp_path) as server, Redis.from_url(server.url) as client:
        shop = project(environ={"CELERY_BROKER_URL": server.url})
        shop.write("manage.py", MANAGE)
        assert shop.celeriac("check").returncode == 0
        client.config_set("maxmemory", "1gb", "maxmemory-policy", "allkeys-lru")
        assert "error: BROKER-836" in shop.celeriac("check").stderr
        assert shop.run(sys.executable, "manage.py", "check").returncode == 0
        deploy = shop.run(sys.executable, "manage.py", "check", "--deploy")
        assert deploy.returncode == 1
        assert "celeriac.BROKER-836" in deploy.stderr
        assert "celeriac.PLAN-412" in deploy.stderr
        assert client.dbsize() == 0
    assert not (shop.folder / ".celeriac").exists()


@pytest.mark.slow
def test_both_commands_name_a_server_that_they_could_not_ask(project, tmp_path):
    with running_redis(tmp_path) as server:
        shop = project(environ={"CELERY_BROKER_URL": server.url})
        shop.write("manage.py", MANAGE)
        assert "not checked" not in shop.celeriac("check").stdout
    checked = shop.celeriac("check")
    assert checked.returncode == 0
    assert "but not checked against the broker" in checked.stdout
    assert "Not checked: the broker" in shop.run(sys.executable, "manage.py", "check", "--deploy").stderr
