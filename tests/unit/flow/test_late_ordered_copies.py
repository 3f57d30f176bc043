"""Once an ordered key has advanced, no copy of an earlier call runs."""

from datetime import timedelta
from typing import Any

import pytest
from celery import signals

from applications.inline_shop import MakeShop, Shop
from celeriac import Policy
from celeriac.flow.ordered import endings
from celeriac.message.codec import republishable
from support.messages import take_all

ORDERED = Policy(key="key", concurrency=1, ordered=True)


def double_queued_call(shop: Shop) -> Any:
    """Return a function that publishes the queued message again, as a broker does after a lost acknowledgement."""
    (queued,) = take_all(shop.app)

    def publish() -> None:
        queue = queued.delivery_info["routing_key"]
        copy = republishable(
            queued.body, queue, dict(queued.headers), {}, queued.content_type, queued.content_encoding, None
        )
        copy.once = None
        shop.flow.context.publish([copy])

    publish()
    return publish


def test_copy_of_a_succeeded_call_is_skipped_and_its_key_continues(make_shop: MakeShop) -> None:
    shop = make_shop(ORDERED)
    first = shop.a.delay(1)
    redeliver = double_queued_call(shop)
    shop.a.delay(2)
    shop.work(lambda: 2 in shop.ran)
    redeliver()
    shop.a.delay(3)
    assert shop.work(lambda: 3 in shop.ran) == [1, 2, 3]
    assert first.state == "SUCCESS"


def test_copy_of_a_call_that_failed_without_a_dead_letter_is_skipped(make_shop: MakeShop) -> None:
    shop = make_shop(Policy(key="key", concurrency=1, ordered=True, dead_letter=False))
    shop.a.delay(1, fails=True)
    redeliver = double_queued_call(shop)
    shop.a.delay(2)
    shop.work(lambda: 2 in shop.ran)
    redeliver()
    assert shop.work() == [1, 2]


def test_new_call_with_the_id_of_an_ended_one_runs(make_shop: MakeShop) -> None:
    shop = make_shop(ORDERED)
    for _ in range(2):
        shop.a.apply_async([1], task_id="same")
        shop.work()
    assert shop.ran == [1, 1]


def test_key_advances_only_after_the_result_is_stored(make_shop: MakeShop) -> None:
    shop = make_shop(ORDERED)
    shop.a.delay(1)
    second = shop.a.delay(2)
    blocked = []

    def note_blocked(**_: Any) -> None:
        blocked.append(shop.blocked())

    signals.task_success.connect(note_blocked)
    try:
        shop.work(second.ready)
    finally:
        signals.task_success.disconnect(note_blocked)
    assert blocked == [[second.id], []]


@pytest.mark.parametrize("countdown", [0, 0.2])
def test_retry_of_a_run_that_goes_on_to_return_keeps_the_turn(make_shop: MakeShop, countdown: float) -> None:
    shop = make_shop(tasks={"post": ORDERED})

    def post(task: Any, value: int, key: str = "k") -> None:
        shop.ran.append(value)
        if value == 1 and not task.request.retries:
            task.retry(countdown=countdown, throw=False)

    task = shop.task(post, bind=True)
    task.delay(1)
    task.delay(2)
    assert shop.work(lambda: len(shop.ran) == 3) == [1, 1, 2]


def test_note_is_kept_long_until_its_writer_has_outlived_the_acknowledgement(
    make_shop: MakeShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = make_shop(ORDERED)

    def lifetimes() -> list[timedelta]:
        prefix = shop.flow.context.names.document_key("ended:call:")
        return sorted(shop.flow.store.time_left("document", prefix).values())

    shop.work(shop.a.delay(1).ready)
    assert lifetimes()[0] > timedelta(days=29)
    monkeypatch.setattr(endings, "_SETTLED_AFTER_S", 1e-3)
    shop.work(shop.a.delay(2).ready)
    settled, newest = lifetimes()
    assert settled <= timedelta(hours=2)
    assert newest > timedelta(days=29)
