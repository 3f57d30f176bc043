"""A task that waits receives the arguments that were sent, in the encoding in which they were sent."""

from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from datetime import timedelta
from typing import Any, NamedTuple

import celery
import pytest
from celery import chord, signals

import celeriac
from applications.inline_shop import MakeShop, Shop
from celeriac import Policy
from celeriac.control.deadletters.service import DeadLetterService, letter_filter
from celeriac.errors import NotNow
from celeriac.internals.celery import BODY_FIELD
from celeriac.plan import Batch, Retry, Security, Sender
from celeriac.runtime import System
from celeriac.security.encryption import new_key, new_signing_pair

#: JSON would change the key and the tuple, and cannot encode the set.
ROW = {7: (1, 2), "tags": {"a"}}
PICKLE, GZIP = "application/x-python-serialize", "application/x-gzip"
ACCEPT = {"accept_content": ["json", "pickle"]}
AS_PICKLE = {"serializer": "pickle", "compression": "gzip"}


class Received(NamedTuple):
    body: bytes
    content_type: str
    compression: str | None


@pytest.fixture
def received() -> Iterator[list[Received]]:
    """The decrypted messages with which the task "waits" has run."""
    seen: list[Received] = []

    def note(task: Any, **_: Any) -> None:
        if task.name == "waits":
            body, content_type, _encoding = vars(task.request)[BODY_FIELD]
            seen.append(Received(bytes(body), content_type, task.request.get("compression")))

    signals.task_prerun.connect(note)
    yield seen
    signals.task_prerun.disconnect(note)


@pytest.fixture(params=["unprotected", "signed", "encrypted"])
def security(request: pytest.FixtureRequest) -> Security:
    if request.param == "unprotected":
        return Security()
    private, public = new_signing_pair()
    return Security(
        keys=new_key(),
        encrypt=request.param == "encrypted",
        senders={"shop": Sender(key=public, tasks=("*",))},
        sender="shop",
        signing_key=private,
    )


def not_now() -> NotNow:
    return NotNow("FLOW-012", "The supplier is busy.", wait=timedelta())


def add_task_that_waits_twice(shop: Shop, **options: Any) -> Any:
    def waits(value: Any) -> int:
        shop.ran.append(deepcopy(value))
        value.clear()
        if len(shop.ran) < 3:
            raise not_now()
        return 1

    return shop.task(waits, **options)


def test_deferral_keeps_the_body_the_serializer_and_the_compression(
    make_shop: MakeShop, security: Security, received: list[Received]
) -> None:
    shop = make_shop(celery=ACCEPT, security=security)
    add_task_that_waits_twice(shop).apply_async((ROW,), **AS_PICKLE)
    assert shop.work() == [ROW] * 3
    assert received == [Received(received[0].body, PICKLE, GZIP)] * 3


def test_deferral_does_not_take_the_serializer_or_the_compression_of_its_worker(
    make_shop: MakeShop, received: list[Received]
) -> None:
    make_shop().app.send_task("waits", ([1],))
    shop = make_shop(celery={**ACCEPT, "task_compression": "gzip"})
    add_task_that_waits_twice(shop, serializer="pickle")
    assert shop.work() == [[1]] * 3
    assert received == [Received(received[0].body, "application/json", None)] * 3


def test_suspension_keeps_the_body(make_shop: MakeShop, security: Security, received: list[Received]) -> None:
    shop = make_shop(celery=ACCEPT, security=security)

    def waits(row: Any) -> None:
        shop.ran.append(deepcopy(row))
        row.clear()
        celeriac.sleep("rest", 1)
        shop.ran.append("woke")

    shop.task(waits).apply_async((ROW,), **AS_PICKLE)
    assert shop.work(until=lambda: "woke" in shop.ran) == [ROW, ROW, "woke"]
    assert received == [Received(received[0].body, PICKLE, GZIP)] * 2


@pytest.mark.parametrize("canvas", ["chain", "chord"])
def test_deferred_task_continues_its_workflow(make_shop: MakeShop, security: Security, canvas: str) -> None:
    shop = make_shop(celery=ACCEPT, security=security)
    first = add_task_that_waits_twice(shop).s(ROW).set(**AS_PICKLE)
    (first | shop.a.s() if canvas == "chain" else chord([first], shop.a.s(), app=shop.app)).delay()
    assert shop.work(until=lambda: len(shop.ran) == 4) == [ROW, ROW, ROW, 1 if canvas == "chain" else [1]]


def test_deferral_is_encrypted_if_only_a_later_step_requires_it(make_shop: MakeShop) -> None:
    shop = make_shop(Policy(encrypt=True), security=Security(keys=new_key()))

    (add_task_that_waits_twice(shop).s([1]) | shop.a.si("secret")).delay()
    # A worker refuses a message that should have been encrypted.
    assert shop.work() == [[1], [1], [1], "secret"]


def test_deferral_keeps_the_headers_and_properties_of_the_call(make_shop: MakeShop) -> None:
    shop = make_shop()

    def waits(self: Any, password: str) -> None:
        request = self.request
        shop.ran.append(
            {name: request.get(name) for name in ("argsrepr", "parent_id", "timelimit", "expires", "tenant")}
            | {name: request.properties[name] for name in ("priority", "reply_to", "app_id")}
        )
        if len(shop.ran) == 1:
            raise not_now()

    options = {"argsrepr": "(hidden)", "time_limit": 90, "expires": 600, "priority": 3, "app_id": "web"}
    shop.task(waits, bind=True).apply_async(("secret",), headers={"tenant": "acme"}, **options)
    first, second = shop.work()
    assert first == second
    assert (first["argsrepr"], first["parent_id"], first["priority"]) == ("(hidden)", None, 3)


def test_deferral_does_not_pass_through_the_apply_async_of_the_application(make_shop: MakeShop) -> None:
    class Wrapping(celery.Task):
        def apply_async(self, args: Any = None, *others: Any, **options: Any) -> Any:
            return super().apply_async(([args[0]],), *others, **options)

    shop = make_shop()
    add_task_that_waits_twice(shop, base=Wrapping).delay("x")
    assert shop.work() == [["x"]] * 3


@pytest.mark.parametrize("is_policy_known", [True, False])
def test_deferred_batch_of_one_still_receives_a_list(make_shop: MakeShop, is_policy_known: bool) -> None:
    shop = make_shop(tasks={"waits": Policy(batch=Batch(size=5, wait=timedelta(hours=1)))})
    waits = add_task_that_waits_twice(shop)
    if is_policy_known:
        waits.apply_async(("x",), link=shop.a.s())
    else:
        make_shop().app.send_task("waits", ("x",), link=shop.a.s())
    assert shop.work() == [["x"], ["x"], ["x"], 1]


def test_batch_keeps_the_serializer_and_the_compression_of_its_calls(
    make_shop: MakeShop, security: Security, received: list[Received]
) -> None:
    policy = Policy(batch=Batch(size=4, wait=timedelta(hours=1)))
    shop = make_shop(tasks={"waits": policy}, celery=ACCEPT, security=security)

    @shop.task
    def waits(rows: list[Any]) -> None:
        shop.ran.append(rows)

    for number in range(2):
        waits.apply_async((ROW,), **AS_PICKLE)
        waits.delay(number)
    assert shop.work() == [[ROW, ROW], [0, 1]]
    assert [message[1:] for message in received] == [(PICKLE, GZIP), ("application/json", None)]


@pytest.mark.parametrize("how", ["retry", "new arguments", "autoretry_for", "policy"])
def test_retry_keeps_the_serializer_and_the_compression(
    make_shop: MakeShop, security: Security, received: list[Received], how: str
) -> None:
    policy = Policy(retry=Retry(limit=1, backoff=timedelta(milliseconds=1))) if how == "policy" else None
    shop = make_shop(tasks={"waits": policy}, celery=ACCEPT, security=security)

    def waits(self: Any, row: Any) -> None:
        shop.ran.append(row)
        if self.request.retries:
            return
        if how in ("autoretry_for", "policy"):
            raise OSError
        raise self.retry(args=[dict(row)] if how == "new arguments" else None)

    options = {"autoretry_for": (OSError,)} if how == "autoretry_for" else {}
    shop.task(waits, bind=True, default_retry_delay=0, **options).apply_async((ROW,), **AS_PICKLE)
    assert shop.work(until=lambda: len(shop.ran) == 2) == [ROW, ROW]
    assert [message[1:] for message in received] == [(PICKLE, GZIP)] * 2


def test_retry_of_a_json_call_can_pass_what_only_the_serializer_of_its_task_takes(
    make_shop: MakeShop,
) -> None:
    shop = make_shop(celery=ACCEPT)

    def waits(self: Any, row: Any) -> None:
        shop.ran.append(row)
        if not self.request.retries:
            raise self.retry(args=[ROW], countdown=0)

    shop.task(waits, bind=True, serializer="pickle").apply_async((1,), serializer="json")
    assert shop.work() == [1, ROW]


@pytest.mark.parametrize(
    ("own", "has_new_arguments", "expected"),
    [("json", False, "application/x-yaml"), ("json", True, "application/json"), ("pickle", False, PICKLE)],
    ids=["same arguments", "new arguments", "pickle"],
)
def test_retry_uses_the_serializer_of_its_task_for_new_arguments_or_if_that_is_pickle(
    make_shop: MakeShop, received: list[Received], own: str, has_new_arguments: bool, expected: str
) -> None:
    shop = make_shop(celery={"accept_content": ["json", "pickle", "yaml"]})

    def waits(self: Any, number: int) -> None:
        if not self.request.retries:
            raise self.retry(args=[2] if has_new_arguments else None, countdown=0)

    shop.task(waits, bind=True, serializer=own).apply_async((1,), serializer="yaml")
    shop.work()
    assert [message.content_type for message in received] == ["application/x-yaml", expected]


def test_replay_keeps_the_body_the_serializer_and_the_compression(
    make_shop: MakeShop, security: Security, received: list[Received]
) -> None:
    shop = make_shop(celery=ACCEPT, security=security)

    @shop.task
    def waits(row: Any) -> None:
        shop.ran.append(row)
        raise ValueError

    waits.apply_async((ROW,), **AS_PICKLE)
    shop.work()
    with closing(DeadLetterService(System.loaded(shop.plan, shop.app))) as letters:
        letters.record_queued_letters()
        assert letters.replay([letter.id for letter in letters.page(letter_filter())]).done
    assert shop.work() == [ROW, ROW]
    assert received == [Received(received[0].body, PICKLE, GZIP)] * 2
