"""The console's main actions on each broker, with a real worker. Every form is submitted twice, and acts once."""

import re
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest

from applications.console import BEARER, start_console
from servers.sqs_server import REGION
from support.project import Project
from support.waiting import eventually

pytestmark = pytest.mark.sampled(one_in=3)

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${SHOP_BROKER:-sqlite:///.celeriac/broker.db}"
[queues.default]
[queues.low]
[pools.web]
queues = ["default", "low"]
executor = "threads"
concurrency = 2
mingle = false
[records]
arguments = "full"
"""
SQS = """
[celery.broker_transport_options]
queue_name_prefix = "${SHOP_PREFIX}"
wait_time_seconds = 1
"""
TASKS = """\
from pathlib import Path
import celeriac

@celeriac.task(name="shop.note")
def note(text):
    if text.startswith("bad") and not Path("fixed").exists():
        raise ValueError(text)
    with open("ran.txt", "a") as file:
        file.write(f"{text}\\n")

@celeriac.task(name="shop.refund")
def refund():
    answer = celeriac.receive("approval", key="order-7")
    note(f"refund {answer}")
"""


class Operator:
    """Uses a project's console as a browser does."""

    def __init__(self, shop: Project, client: httpx.Client) -> None:
        self.shop = shop
        self._client = client

    def double_click(self, path: str, **fields: str) -> tuple[httpx.Response, httpx.Response]:
        hidden = re.findall(r'name="(csrf|_once)" value="([^"]*)"', self._client.get("/send").text)
        first, second = (self._client.post(path, data=dict(hidden) | fields) for _ in range(2))
        return first, second

    def submit(self, path: str, **fields: str) -> str:
        """Submit a form twice, and return the path of the page that it leads to."""
        first, second = self.double_click(path, **fields)
        assert first.status_code == 303, first.text
        assert (second.status_code, second.headers.get("location")) == (303, first.headers["location"])
        page = self._client.get(first.headers["location"])
        assert page.status_code == 200, page.text
        return first.headers["location"]

    def send(self, text: str, **fields: str) -> str:
        return self.submit("/send", task="shop.note", args=f'["{text}"]', **fields)

    def read(self, path: str) -> Any:
        return self._client.get(path, headers={"accept": "application/json"}).json()

    def wait_for(self, path: str, **fields: str) -> None:
        def has_fields() -> bool:
            page = self.read(path)
            assert {name: page.get(name) for name in fields} == fields, page
            return True

        eventually(has_fields, every=0.2)

    def ran(self) -> list[str]:
        return sorted((self.shop.folder / "ran.txt").read_text().splitlines())


@pytest.fixture(params=["sqlite", "redis", "postgres", "rabbitmq", "sqs"])
def operator(request: pytest.FixtureRequest, project: Callable[..., Project]) -> Iterator[Operator]:
    plan = PLAN
    environ = {}
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        environ["SHOP_BROKER"] = server.url
    elif request.param == "postgres":
        environ["SHOP_BROKER"] = request.getfixturevalue("postgres_url")
    elif request.param == "rabbitmq":
        environ["SHOP_BROKER"] = request.getfixturevalue("rabbitmq_server").new_vhost()
    elif request.param == "sqs":
        plan += SQS
        environ["SHOP_BROKER"] = request.getfixturevalue("sqs_server").url
        environ["SHOP_PREFIX"] = f"t{uuid.uuid4().hex[:8]}-"
        environ["AWS_DEFAULT_REGION"] = REGION
    shop = project(plan=plan, tasks=TASKS, environ=environ)
    shop.write("ran.txt", "")
    shop.start_celeriac("recorder")
    with httpx.Client(base_url=start_console(shop), headers=BEARER, timeout=60) as client:
        yield Operator(shop, client)


@pytest.mark.full(on=["rabbitmq", "sqs"])
def test_each_action_does_what_it_says_once(operator: Operator) -> None:
    operator.submit("/queues/low/pause")
    operator.send("paused", queue="low")
    unwanted = operator.send("unwanted", queue="low")
    can_cancel = "SHOP_PREFIX" not in operator.shop.environ
    if can_cancel:
        operator.submit(f"{unwanted}/cancel")
    else:
        for response in operator.double_click(f"{unwanted}/cancel"):
            assert "SQS provides no way to cancel" in response.text
    replayed, edited, discarded = (
        operator.send(f"bad {name}") for name in ("replayed", "edited", "discarded")
    )
    refund = operator.submit("/send", task="shop.refund")
    operator.send("sent")
    schedule = operator.submit(
        "/schedules", name="yearly", task="shop.note", cron="0 0 1 1 *", args='["yearly"]'
    )
    for action in ("run", "skip", "pause", "resume"):
        operator.submit(f"{schedule}/{action}")
    operator.submit("/schedules", name="soon", task="shop.note", every="1s", args='["soon"]')

    operator.shop.start_celeriac("worker", "web")
    operator.shop.start_celeriac("beat")
    for task in (replayed, edited, discarded):
        operator.wait_for(task, state="dead")
    eventually(lambda: operator.read("/approvals")["approvals"], every=0.2)
    eventually(lambda: {"sent", "soon", "yearly"} <= set(operator.ran()))
    assert "paused" not in operator.ran()

    operator.shop.write("fixed", "")
    operator.submit("/schedules/soon/delete")
    operator.submit(f"{discarded}/discard")
    operator.submit(f"{replayed}/replay")
    operator.submit(f"{edited}/replay", args='["edited"]')
    operator.submit(f"{refund}/tell", value='"approved"')
    operator.submit("/queues/low/resume")
    last = operator.send("last", queue="low")

    for task in (replayed, edited, refund, last):
        operator.wait_for(task, state="succeeded")
    operator.wait_for(unwanted, state="revoked" if can_cancel else "succeeded")
    operator.wait_for(discarded, verdict="discarded")
    eventually(lambda: "paused" in operator.ran())
    ran = [text for text in operator.ran() if text != "soon"]
    expected = ["bad replayed", "edited", "last", "paused", "refund approved", "sent", "yearly"]
    assert ran == (expected if can_cancel else sorted([*expected, "unwanted"]))
    (yearly,) = operator.read("/schedules")["schedules"]
    assert (yearly["name"], yearly["state"], yearly["skipped"]) == ("yearly", "active", 1)
