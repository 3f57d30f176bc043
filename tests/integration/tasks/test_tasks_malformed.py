"""Each malformed message becomes a dead letter, and the worker keeps running."""

import base64
import json
import time
import uuid
import zlib
from collections.abc import Iterator
from typing import Any

import pytest
from celery import chord
from kombu.exceptions import ContentDisallowed

from applications.worker_shop import WorkerShop
from support.project import Project
from support.waiting import eventually

pytestmark = pytest.mark.sampled(one_in=3)

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]

{places}
[queues.default]
"""

TASKS = """\
from celery import shared_task

@shared_task(name="shop.add")
def add(x, y):
    return x + y

@shared_task(name="shop.total")
def total(numbers):
    return sum(numbers)

@shared_task(name="shop.retry_and_replace", bind=True)
def retry_and_replace(self, x, y):
    if self.request.retries < 1:
        raise self.retry(countdown=0)
    return self.replace(add.s(x, y))
"""

JSON = "application/json"


def nested(levels: int) -> str:
    return "[" * levels + "]" * levels


def task(
    body: Any = None, content_type: str = JSON, encoding: str = "utf-8", **headers: Any
) -> dict[str, Any]:
    """A message for shop.add that is right but for what is given; a header of `...` is left out."""
    all_headers = {"lang": "py", "task": "shop.add", "id": uuid.uuid4().hex, "retries": 0, **headers}
    if body is None:
        body = json.dumps([[1, 2], {}, None])
    return {
        "body": body,
        "content_type": content_type,
        "content_encoding": encoding,
        "headers": {name: value for name, value in all_headers.items() if value is not ...},
    }


MALFORMED: dict[str, dict[str, Any]] = {
    "body is bad JSON": task("[[1, 2], {}"),
    "body is a list of one": task("[1]"),
    "body is a number": task("7"),
    "body is null": task("null"),
    "body is empty": task(""),
    "body is not a triple": task("[[1, 2], {}]"),
    "arguments are text": task('["ab", {}, null]'),
    "keyword arguments are a list": task("[[1, 2], [], null]"),
    "canvas is text": task('[[1, 2], {}, "x"]'),
    "callbacks hold a number": task('[[1, 2], {}, {"callbacks": [7]}]'),
    "chain is a number": task('[[1, 2], {}, {"chain": 7}]'),
    "chord is text": task('[[1, 2], {}, {"chord": "x"}]'),
    "no id": task(id=...),
    "id is a number": task(id=7),
    "id is a list": task(id=["x"]),
    "task is a list": task(task=["shop.add"]),
    "task is an object": task(task={}),
    "no task at all": task(task=..., id=...),
    "eta is no time": task(eta="tomorrow"),
    "eta is a number": task(eta=12),
    "eta is out of range": task(eta="0001-01-01T00:00:00+14:00"),
    "expires is an object": task(expires={}),
    "timelimit is text": task(timelimit="x"),
    "timelimit holds text": task(timelimit=["x", "y"]),
    "timelimit has three": task(timelimit=[1, 2, 3]),
    "retries is text": task(retries="many"),
    "root_id is a list": task(root_id=[]),
    "group is an object": task(group={}),
    "shadow is a number": task(shadow=7),
    "argsrepr is a list": task(argsrepr=[]),
    "stamped_headers is a number": task(stamped_headers=3),
    "pickle": task(base64.b64encode(b"x").decode(), content_type="application/x-python-serialize"),
    "unknown content type": task(content_type="application/x-nonsense"),
    "text": task("hello", content_type="text/plain"),
    "unknown compression": task(compression="application/x-squeeze"),
    "broken compression": task("not packed", compression="application/x-gzip"),
    "deep nesting": task(f"[[{nested(500)}], {{}}, null]"),
    "very deep nesting": task(f"[[{nested(100_000)}], {{}}, null]"),
    "protocol 1 without an id": task('{"task": "shop.add", "args": [1, 2]}', task=..., id=...),
    "protocol 1 with text arguments": task('{"task": "shop.add", "id": "x", "args": 7}', task=..., id=...),
}


def publish(shop: WorkerShop, body: str | bytes, **how: Any) -> None:
    with shop.app.connection_for_write() as connection:
        channel = connection.default_channel
        message = channel.prepare_message(
            body,
            content_type=how["content_type"],
            content_encoding=how["content_encoding"],
            headers=how["headers"],
            properties=how.get("properties", {}),
        )
        channel.basic_publish(message, exchange="", routing_key="default")


@pytest.fixture(
    scope="module",
    params=[
        "prefork on sqlite",
        pytest.param("threads on sqlite", marks=pytest.mark.full),
        "prefork on redis",
    ],
)
def shop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WorkerShop]:
    executor, _, broker = request.param.partition(" on ")
    places = ""
    if broker == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        places = f'broker = "{server.database(0)}"\nresults = "{server.database(1)}"'
    plan = PLAN.format(places=places)
    project = Project(tmp_path_factory.mktemp("shop"), plan=plan, tasks=TASKS, environ={})
    shop = WorkerShop(project)
    shop.start_worker("-P", executor, "-c", "2")
    assert shop.works()
    yield shop
    project.close()


@pytest.mark.parametrize("kind", MALFORMED)
def test_malformed_message_is_dead_lettered_and_the_next_task_runs_promptly(shop, kind, time_budget):
    publish(shop, **MALFORMED[kind])
    began = time.monotonic()
    assert shop.app.send_task("shop.add", (2, 3)).get(timeout=60) == 5
    took_s = time.monotonic() - began
    letters = eventually(shop.take_letters)
    assert [letter.reason for letter in letters] == ["malformed"]
    assert letters[0].queue == "default"
    time_budget(took_s, 1)
    task_id = "x" if kind == "protocol 1 with text arguments" else MALFORMED[kind]["headers"].get("id")
    if isinstance(task_id, str):
        eventually(lambda: shop.app.AsyncResult(task_id).state == "FAILURE")


@pytest.mark.parametrize("protocol", [1, 2])
def test_null_field_has_its_default(shop, protocol):
    nulls = dict.fromkeys(("retries", "replaced_task_nesting", "timelimit", "argsrepr", "stamps", "eta"))
    fields = {"task": "shop.retry_and_replace", "id": uuid.uuid4().hex, **nulls}
    if protocol == 1:
        publish(shop, **task(json.dumps({**fields, "args": [1, 2]}), task=..., id=..., retries=...))
    else:
        publish(shop, **task(**fields))
    assert shop.app.AsyncResult(fields["id"]).get(timeout=60) == 3


def test_malformed_task_of_another_sender_fails_the_rest_of_its_chain(shop):
    later = shop.app.signature("shop.add", (1,))
    result = later.freeze()
    publish(shop, **task(f"[[{nested(500)}], {{}}, {json.dumps({'chain': [later]})}]"))
    assert "400 levels" in str(result.get(timeout=60, propagate=False))
    assert [letter.reason for letter in eventually(shop.take_letters)] == ["malformed"]


def test_task_sent_with_a_rejected_serializer_fails_for_its_caller(shop):
    result = shop.app.send_task("shop.add", (2, 3), serializer="pickle")
    assert isinstance(result.get(timeout=60, propagate=False), ContentDisallowed)
    assert [letter.reason for letter in eventually(shop.take_letters)] == ["malformed"]


@pytest.mark.parametrize("shape", ["chain", "chord", "chain in a chord"])
def test_task_sent_with_a_rejected_serializer_fails_its_canvas(shop, shape):
    def add(**options):
        return shop.app.signature("shop.add", (2, 3), immutable=True, **options)

    part = add(serializer="pickle") if shape == "chord" else add(serializer="pickle") | add() | add()
    result = (part if shape == "chain" else chord([add(), part], add(), app=shop.app)).apply_async()
    eventually(lambda: shop.app.AsyncResult(result.id).state == "FAILURE")
    assert "pickle" in str(shop.app.AsyncResult(result.id).result)
    assert [letter.reason for letter in eventually(shop.take_letters)] == ["malformed"]


@pytest.mark.full(except_for=["prefork on sqlite"])
def test_zip_bomb_becomes_a_dead_letter_without_being_decompressed(shop):
    packed = zlib.compress(b"[" + b" " * 140_000_000 + b"]", 1)
    with shop.app.connection_for_write() as connection:
        producer = connection.Producer()
        headers = {"task": "shop.add", "id": "bomb", "compression": "application/x-gzip"}
        producer.publish(
            packed, routing_key="default", content_type=JSON, content_encoding="binary", headers=headers
        )
    [letter] = eventually(shop.take_letters)
    assert letter.reason == "malformed"
    assert letter.body == packed


def test_unknown_task_is_dead_lettered_and_fails_its_chord(shop):
    unknown = shop.app.signature("shop.unknown", (1,))
    ended = chord([shop.app.signature("shop.add", (1, 1)), unknown], app=shop.app)(
        shop.app.signature("shop.total")
    )
    with pytest.raises(Exception, match=r"shop\.unknown"):
        ended.get(timeout=60)
    [letter] = eventually(shop.take_letters)
    assert (letter.reason, letter.task) == ("unknown-task", "shop.unknown")


def test_a_well_formed_message_of_protocol_1_runs(shop):
    body = {"task": "shop.add", "id": "first-protocol", "args": [20, 3], "kwargs": {}, "retries": 0}
    publish(shop, **task(json.dumps(body), task=..., id=..., lang=..., retries=...))
    assert shop.app.AsyncResult("first-protocol").get(timeout=60) == 23
    assert shop.take_letters() == []


def test_a_compressed_task_runs(shop):
    assert shop.app.send_task("shop.add", (2, 3), compression="gzip").get(timeout=60) == 5
