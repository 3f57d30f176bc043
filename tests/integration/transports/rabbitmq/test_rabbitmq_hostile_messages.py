"""On RabbitMQ, a malformed message becomes a dead letter and the worker runs the next task."""

import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest
from kombu import Connection

from applications.worker_shop import WorkerShop
from servers.rabbitmq_server import RabbitMQServer
from support.project import Project
from support.waiting import eventually

pytestmark = pytest.mark.sampled(one_in=3)

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "sqlite:///.celeriac/results.db"

[queues.default]
"""
TASKS = """\
from celery import shared_task

@shared_task(name="shop.add")
def add(x, y):
    return x + y
"""
BODY = b"[[1, 2], {}, null]"
HEADERS = {"lang": "py", "task": "shop.add", "id": "some-id", "retries": 0}

#: Changes to a valid message's body, properties or headers. `...` omits a value.
HOSTILE: dict[str, dict[str, Any]] = {
    "bad JSON": {"body": b"[[1, 2], {}, "},
    "nothing": {"body": b""},
    "not text": {"body": b"\xff\xfe\x00\x01"},
    "a number": {"body": b"7"},
    "null": {"body": b"null"},
    "text": {"body": b'"x"'},
    "an empty list": {"body": b"[]"},
    "deep nesting": {"body": b"[" * 200_000},
    "arguments are a number": {"body": b"[1, {}, null]"},
    "no content type": {"content_type": ...},
    "an unknown content type": {"content_type": "application/x-nothing"},
    "pickle": {"content_type": "application/x-python-serialize", "content_encoding": "binary"},
    "a content type that is no text": {"content_type": "\ud800"},
    "no headers": {"headers": ...},
    "headers of nobody": {"headers": {"x": 1}},
    "a task that is a number": {"headers": {**HEADERS, "task": 7}},
    "a task that is a table": {"headers": {**HEADERS, "task": {"a": [1]}}},
    "an id that is a list": {"headers": {**HEADERS, "id": [1]}},
    "no id": {"headers": {name: value for name, value in HEADERS.items() if name != "id"}},
    "retries that are text": {"headers": {**HEADERS, "retries": "many"}},
    "an unknown compression": {"headers": {**HEADERS, "compression": "application/x-none"}},
    "a text that is none": {"headers": {**HEADERS, "task": "\ud800"}},
}
#: Unusual headers that do not make a message invalid.
HARMLESS: dict[str, dict[str, Any]] = {
    "a date": {"when": datetime(2026, 1, 1, tzinfo=UTC).replace(tzinfo=None)},
    "a decimal": {"price": Decimal("1.5")},
    "nothing": {"x": None},
    "a great number": {"x": 2**60},
    "a key that is no text": {"\ud800": 1},
}


def publish(shop: WorkerShop, body: bytes = BODY, headers: Any = HEADERS, **changed: Any) -> None:
    """Publish with kombu's own transport, which validates nothing."""
    properties = {"content_type": "application/json", "content_encoding": "utf-8", **changed}
    if headers is not ...:
        properties["application_headers"] = headers
    kept = {name: value for name, value in properties.items() if value is not ...}
    with Connection(shop.app.celeriac.plan.broker) as connection:
        channel = connection.default_channel
        message = channel.prepare_message(body, properties={})
        message.properties = kept
        channel.basic_publish(message, exchange="", routing_key="default")


@pytest.fixture(scope="module")
def shop(rabbitmq_server: RabbitMQServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WorkerShop]:
    url = rabbitmq_server.new_vhost()
    project = Project(tmp_path_factory.mktemp("shop"), plan=PLAN.format(broker=url), tasks=TASKS, environ={})
    shop = WorkerShop(project)
    shop.start_worker("-P", "solo")
    assert shop.works()
    yield shop
    project.close()


@pytest.mark.parametrize("kind", HOSTILE)
def test_malformed_message_becomes_a_dead_letter_and_the_next_task_runs(
    shop: WorkerShop, kind: str, time_budget
) -> None:
    publish(shop, **HOSTILE[kind])
    began = time.monotonic()
    assert shop.works()
    took_s = time.monotonic() - began
    [letter] = eventually(shop.take_letters)
    assert (letter.reason, letter.queue) == ("malformed", "default")
    assert letter.body == HOSTILE[kind].get("body", BODY), "its bytes are kept as they were"
    time_budget(took_s, 5)
    assert shop.worker.is_running()


@pytest.mark.parametrize("kind", HARMLESS)
def test_a_task_with_odd_headers_runs(shop: WorkerShop, kind: str) -> None:
    task_id = f"odd {kind}"
    publish(shop, headers={**HEADERS, "id": task_id, **HARMLESS[kind]})
    assert shop.app.AsyncResult(task_id).get(timeout=60) == 3
    assert json.dumps(shop.take_letters(), default=str) == "[]"
