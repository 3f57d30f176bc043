"""The link that a console without users prints."""

import re

import httpx
import pytest

from servers.redis_server import free_port
from support.waiting import eventually

PLAN = """
[celeriac]
name = "shop"
[queues.default]
[pools.web]
queues = ["default"]
[console]
address = "127.0.0.1:{port}"
"""


@pytest.mark.full
def test_link_stays_valid_when_up_restarts_the_console(project):
    plan = PLAN.format(port=free_port())
    shop = project(plan=plan)
    up = shop.start_celeriac("up", "--reload", "--only", "console")
    up.wait_for_log("ready: ")

    def links() -> list[str]:
        return re.findall(r"console: (http\S+)", up.log)

    first = eventually(links)[0]
    shop.write("celeriac.toml", plan + "[queues.low]\n[pools.low]\nqueues = ['low']\n")
    eventually(lambda: len(links()) > 1)
    assert set(links()) == {first}
    with httpx.Client(follow_redirects=True, timeout=60) as client:
        assert client.get(first).status_code == 200


def test_own_token_is_named_but_not_printed(project):
    token = "c2hvcA+/c2hvcA=="
    shop = project(plan=PLAN.format(port=free_port()), environ={"CELERIAC_CONSOLE_TOKEN": token})
    log = shop.start_celeriac("console").wait_for_log("console: ")
    (link,) = re.findall(r"console: (\S+)", log)
    assert token not in log
    with httpx.Client(follow_redirects=True, timeout=60) as client:
        assert client.get(link.replace("$CELERIAC_CONSOLE_TOKEN", token)).status_code == 200


def test_console_with_users_prints_no_token(project):
    port = free_port()
    environ = {"CELERIAC_CONSOLE_TOKEN": "left-over", "CONSOLE_AUTH": "ann:a-long-password"}
    shop = project(plan=PLAN.format(port=port) + 'auth = "${CONSOLE_AUTH}"\n', environ=environ)
    log = shop.start_celeriac("console").wait_for_log("console: ")
    assert re.findall(r"console: (\S+)", log) == [f"http://127.0.0.1:{port}"]
