"""A task's state comes from the message that was received, whatever libraries do with Celery's request."""

import ast
from datetime import timedelta
from pathlib import Path

import celery
import kombu
import pytest

import celeriac
from applications import typical
from celeriac import Policy, Retry
from celeriac.errors import NotNow
from celeriac.message import wire
from support.messages import take_all

SOURCE = Path(celeriac.__file__).parent
#: Their requests are those of HTTP.
WEB = (
    "console/",
    *(f"integrations/{name}" for name in ("flask", "asgi", "django/console", "django/streams")),
)
REQUESTS = ("request", "_request", "request_dict", "context")
AT_ONCE = Policy(retry=Retry(limit=2, backoff=timedelta()))


def is_request(node: ast.expr) -> bool:
    match node:
        case ast.Call(ast.Name("vars"), [request]):
            return is_request(request)
        case ast.Name(name) | ast.Attribute(_, name):
            return name in REQUESTS
    return False


def reads_of_request_headers(source: str) -> list[int]:
    """Return the lines that take "headers" from something named like a request, in any way."""
    lines = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case (
                ast.Attribute(owner, "headers")
                | ast.Subscript(owner, ast.Constant("headers"))
                | ast.Call(ast.Attribute(owner, "get"), [ast.Constant("headers"), *_])
                | ast.Call(ast.Name("getattr"), [owner, ast.Constant("headers"), *_])
            ) if is_request(owner):
                lines.append(node.lineno)
    return lines


def test_no_module_reads_headers_from_a_request():
    forms = "run.request.headers\nvars(request)['headers']\nrequest.get('headers')\ngetattr(context, 'headers', None)"
    assert sorted(reads_of_request_headers(forms)) == [1, 2, 3, 4]
    found = [
        f"{name}:{line}"
        for path in SOURCE.rglob("*.py")
        if not (name := path.relative_to(SOURCE).as_posix()).startswith(WEB)
        if "headers" in (source := path.read_text()) and ("request" in source or "context" in source)
        for line in reads_of_request_headers(source)
    ]
    assert found == [], "use celeriac.message.received"


@pytest.mark.parametrize("ending", ["deferral", "suspension", "retry", "retry from the plan"])
def test_foreign_headers_reach_the_next_run(make_shop, ending):
    shop, seen = make_shop(tasks={"work": AT_ONCE}), []

    def work(self):
        seen.append((self.request.get("tenant"), dict(self.request.headers)))
        if ending == "suspension":
            self.request.headers.clear()
            celeriac.sleep("pause", "1s")  # A sleep that is over before it has been stored does not suspend.
        elif len(seen) == 1 and ending == "deferral":
            self.request.headers.clear()
            raise NotNow("SHOP-001", "busy", wait=timedelta(milliseconds=1))
        elif len(seen) == 1:
            raise self.retry(countdown=0) if ending == "retry" else OSError()

    result = shop.task(work, bind=True).apply_async(headers={"tenant": "north", "headers": {"trace": "1"}})
    shop.work(until=result.successful)
    assert seen == [("north", {"trace": "1"})] * 2


def test_a_retry_keeps_the_changes_to_its_requests_headers(make_shop):
    shop = make_shop()

    def count(self):
        shop.ran.append(self.request.headers["count"])
        self.request.headers["count"] += 1
        if self.request.retries < 2:
            raise self.retry(countdown=0)

    with typical.libraries():
        result = shop.task(count, bind=True).apply_async(headers={"count": 0})
        assert shop.work(until=result.successful) == [0, 1, 2]


def test_sentrys_copy_of_an_idempotency_key_discards_neither_a_retry_nor_a_child(make_shop):
    shop = make_shop()

    def scheduled(self):
        shop.ran.append(self.request.retries)
        if not self.request.retries:
            raise self.retry(countdown=0)
        shop.app.send_task("a", ["child"], headers=self.request.headers)

    with typical.libraries():
        shop.task(scheduled, bind=True).apply_async(headers={wire.ONCE: "schedule:nightly"})
        assert shop.work() == [0, 1, "child"]


def test_a_retry_from_the_plan_is_sent_although_the_base_class_drops_it(make_shop):
    shop = make_shop(tasks={"refresh": AT_ONCE})

    class Singleton(celery.Task):
        is_locked = False

        def apply_async(self, *args, **options):
            was_locked, self.is_locked = self.is_locked, True
            return None if was_locked else super().apply_async(*args, **options)

    def refresh(self):
        shop.ran.append(self.request.retries)
        raise OSError

    result = shop.task(refresh, base=Singleton, bind=True).delay()
    assert shop.work(until=result.failed) == [0, 1, 2]
    assert shop.take_dead_letters() == {result.id: "failed"}


def test_a_wrapper_of_kombus_publish_sees_and_changes_each_message(make_shop, monkeypatch):
    shop, publish = make_shop(Policy(concurrency=5)), kombu.Producer.publish

    def traced_publish(self, body, **options):
        options["headers"]["span"] = options["routing_key"]
        return publish(self, body, **options)

    def send():
        for task in (shop.a, shop.b):
            task.apply_async([1], expires=60, priority=3, compression="gzip")
        celery.group(shop.b.s(1)).delay()
        return take_all(shop.app)

    def describe(message):
        lifetime_s = round(int(message.properties.get("expiration", 0)), -4)
        return (
            message.payload[0],
            message.properties["priority"],
            message.headers.get("compression"),
            lifetime_s,
        )

    plain = send()
    monkeypatch.setattr(kombu.Producer, "publish", traced_publish)
    traced = send()
    assert list(map(describe, traced)) == list(map(describe, plain))
    assert [message.headers["span"] for message in traced] == [shop.app.conf.task_default_queue] * 3
