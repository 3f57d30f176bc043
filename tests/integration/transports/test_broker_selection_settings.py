"""The selection from a list of brokers uses the connection settings that the application sets in code."""

import json

import pytest
import redis

from servers.redis_server import running_redis

PLAN = """
[celeriac]
app = "shop_tasks:app"
broker = ["{url}", "sqlite:///.celeriac/broker.db"]
"""

APP = """
import celeriac

app = celeriac.create_app(broker_password="in-code")
"""


@pytest.fixture
def url(tmp_path):
    with running_redis(tmp_path) as server, redis.Redis.from_url(server.url) as client:
        client.config_set("requirepass", "in-code")
        yield server.url


@pytest.mark.full
def test_app_and_commands_select_a_broker_whose_password_is_set_in_code(project, url):
    shop = project(plan=PLAN.format(url=url), tasks=APP)

    sender = shop.run("python", "-c", "from shop_tasks import app; print(app.conf.broker_url)")
    assert sender.stdout.strip() == url, sender.stderr
    status = shop.celeriac("status", "--json", anew=True)
    report = json.loads(status.stdout)
    assert (report["broker"]["url"], report["broker_error"]) == (url, None), status.stderr
