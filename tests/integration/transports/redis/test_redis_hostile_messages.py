"""On Redis, a malformed message becomes a dead letter and the worker runs the next task."""

import base64
import json
import math
import time
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
from redis import Redis

from applications.worker_shop import WorkerShop
from servers.redis_server import RedisServer
from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"

[queues.default]
"""

TASKS = """\
from celery import shared_task

@shared_task(name="shop.add")
def add(x, y):
    return x + y
"""


def message(**changed: Any) -> bytes:
    """A message for shop.add as stock kombu pushes it, right but for what is given; `...` leaves a part out."""
    whole = {
        "body": base64.b64encode(b"[[1, 2], {}, null]").decode(),
        "content-encoding": "utf-8",
        "content-type": "application/json",
        "headers": {"lang": "py", "task": "shop.add", "id": "some-id", "retries": 0},
        "properties": {
            "delivery_mode": 2,
            "delivery_info": {"exchange": "", "routing_key": "default"},
            "priority": 0,
            "body_encoding": "base64",
            "delivery_tag": "7f9c0216-fa90",
        },
        **changed,
    }
    return json.dumps({key: value for key, value in whole.items() if value is not ...}).encode()


GOOD_PROPERTIES = json.loads(message())["properties"]

HOSTILE = {
    "bad JSON": b'{"body": "W1sxLCAyXSwge30sIG51bGxd", ',
    "nothing": b"",
    "not text": b"\xff\xfe\x00\x01",
    "a list": b"[1, 2]",
    "a number": b"7",
    "null": b"null",
    "text": b'"x"',
    "deep nesting": b"[" * 200_000,
    "no properties": message(properties=...),
    "properties are a list": message(properties=[]),
    "no headers": message(headers=...),
    "headers are text": message(headers="x"),
    "content type is a number": message(**{"content-type": 7}),
    "body is a list": message(body=[1]),
    "body is not base64": message(body="%%%"),
    "an unknown body encoding": message(properties={**GOOD_PROPERTIES, "body_encoding": "rot13"}),
    "body encoding is a list": message(properties={**GOOD_PROPERTIES, "body_encoding": []}),
}
#: Missing or unusual properties that do not make a message invalid.
HARMLESS = {
    "no delivery tag": {key: value for key, value in GOOD_PROPERTIES.items() if key != "delivery_tag"},
    "a delivery tag that is a list": {**GOOD_PROPERTIES, "delivery_tag": [1]},
    "a delivery tag of somebody else": {**GOOD_PROPERTIES, "delivery_tag": "1-2-3"},
    "no delivery info": {key: value for key, value in GOOD_PROPERTIES.items() if key != "delivery_info"},
    "priority is text": {**GOOD_PROPERTIES, "priority": "high"},
    "expiration is an object": {**GOOD_PROPERTIES, "expiration": {}},
}


@pytest.fixture(scope="module")
def broker(redis_server: RedisServer) -> Iterator[Redis]:
    with Redis.from_url(redis_server.database(0)) as client:
        yield client


@pytest.fixture(scope="module")
def shop(redis_server: RedisServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WorkerShop]:
    redis_server.flush()
    plan = PLAN.format(broker=redis_server.database(0), results=redis_server.database(1))
    project = Project(tmp_path_factory.mktemp("shop"), plan=plan, tasks=TASKS, environ={})
    shop = WorkerShop(project)
    shop.start_worker("-P", "solo")
    assert shop.works()
    yield shop
    project.close()


@pytest.mark.parametrize("kind", HOSTILE)
def test_malformed_message_becomes_a_dead_letter_and_the_next_task_runs(
    shop: WorkerShop, broker: Redis, kind: str, time_budget
) -> None:
    broker.lpush("default", HOSTILE[kind])
    began = time.monotonic()
    assert shop.works()
    took_s = time.monotonic() - began
    [letter] = eventually(shop.take_letters)
    assert (letter.reason, letter.queue) == ("malformed", "default")
    assert letter.body == HOSTILE[kind], "its bytes are kept as they were"
    time_budget(took_s, 1)
    assert shop.worker.is_running()


@pytest.mark.parametrize("kind", HARMLESS)
def test_a_task_with_odd_properties_runs(shop: WorkerShop, broker: Redis, kind: str) -> None:
    task_id = f"odd {kind}"
    whole = json.loads(message(properties=HARMLESS[kind]))
    whole["headers"]["id"] = task_id
    broker.lpush("default", json.dumps(whole))
    assert shop.app.AsyncResult(task_id).get(timeout=60) == 3
    assert shop.take_letters() == []


@pytest.mark.parametrize(
    ("changed", "value"),
    [
        # As every JSON reader of Python's has it, the last one counts.
        ({b'"lang": "py"': b'"lang": "py", "id": "x", "id": "ID"'}, 3),
        ({b'"lang": "py"': rb'"lang": "\ud800", "weight": -Infinity'}, 3),
        ({b"W1sxLCAyXSwge30sIG51bGxd": base64.b64encode(b"[[NaN, 2], {}, null]")}, math.nan),
        ({b"W1sxLCAyXSwge30sIG51bGxd": base64.b64encode(rb'[["\ud800", "x"], {}, null]')}, "\ud800x"),
    ],
    ids=[
        "keys that come twice",
        "odd headers",
        "arguments that are no number",
        "arguments that are half a character",
    ],
)
def test_unusual_json_that_python_accepts_is_run(
    shop: WorkerShop, broker: Redis, changed: dict[bytes, bytes], value: Any
) -> None:
    task_id, raw = uuid4().hex, message()
    for old, new in changed.items():
        assert old in raw
        raw = raw.replace(old, new)
    raw = raw.replace(b'"id": "some-id"', b'"id": "ID"').replace(b'"ID"', f'"{task_id}"'.encode())
    broker.lpush("default", raw)
    result = shop.app.AsyncResult(task_id).get(timeout=60)
    assert result == value or (math.isnan(result) and math.isnan(value))
    assert shop.works()
    assert shop.take_letters() == []


def test_malformed_broadcast_is_ignored(shop: WorkerShop, broker: Redis) -> None:
    for said in (b"not JSON", b"[1]", b'{"properties": {}}', message(body="%%%")):
        broker.publish("/0.celery.pidbox", said)
    assert shop.works()
    assert shop.worker.is_running()
