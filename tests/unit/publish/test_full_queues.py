"""What a bounded queue accepts, up to its last place and beyond it."""

from unittest.mock import patch

import pytest
from celery import group

from celeriac import Policy, Queue
from celeriac.errors import QueueFull
from celeriac.message import wire
from celeriac.publish import retrying
from celeriac.publish.send import Send
from celeriac.transports.confirmed import PartlyRejected
from faults.failing import failing

every_policy = pytest.mark.parametrize("policy", [None, Policy(concurrency=1)], ids=["plain", "limited"])


def three_places(when_full="reject"):
    return {"default": Queue(max_length=3, when_full=when_full), "other": Queue()}


def calls(shop, count, queue="default"):
    return [shop.a.si(number).set(queue=queue) for number in range(count)]


@every_policy
def test_a_group_of_exactly_max_length_is_accepted(make_shop, policy):
    shop = make_shop(policy, queues=three_places())
    group(calls(shop, 3)).delay()
    assert sorted(shop.work()) == [0, 1, 2]


@pytest.mark.parametrize(("policy", "code"), [(None, "BROKER-010"), (Policy(concurrency=1), "SEND-022")])
def test_a_group_of_one_more_can_never_fit(make_shop, policy, code):
    shop = make_shop(policy, queues=three_places("block"))
    with pytest.raises(QueueFull, match="can never take these 4 tasks") as raised:
        group(calls(shop, 4)).delay()
    assert (raised.value.code, shop.work()) == (code, [])


@every_policy
def test_a_group_takes_the_last_places_but_no_more(make_shop, policy):
    shop = make_shop(policy, queues=three_places())
    shop.a.delay("first")
    with pytest.raises(QueueFull, match="is full"):
        group(calls(shop, 3)).delay()
    group(calls(shop, 2)).delay()
    with pytest.raises(QueueFull, match="is full"):
        shop.a.delay("last")
    assert shop.work() == ["first", 0, 1]


@every_policy
def test_the_tasks_of_other_queues_do_not_count(make_shop, policy):
    shop = make_shop(policy, queues=three_places())
    group(calls(shop, 3) + calls(shop, 4, "other")).delay()
    assert len(shop.work()) == 7


@every_policy
@pytest.mark.parametrize(
    ("options", "is_accepted"),
    [
        ({}, False),
        ({"headers": {wire.ONCE: wire.SEND_ONCE + "1"}}, False),
        ({"headers": {wire.ONCE: wire.HELD_ONCE + "1"}}, True),
        ({"headers": {wire.ONCE: wire.CHORD_ONCE + "1"}}, True),
        ({"retries": 1}, True),
    ],
    ids=["new", "repeated send", "hand-off", "chord body", "retry"],
)
def test_a_full_queue_accepts_only_work_that_was_accepted_before(make_shop, policy, options, is_accepted):
    shop = make_shop(policy, queues=three_places())
    group(calls(shop, 3)).delay()
    if is_accepted:
        shop.a.apply_async(("extra",), **options)
    else:
        with pytest.raises(QueueFull):
            shop.a.apply_async(("extra",), **options)
    assert ("extra" in shop.work()) == is_accepted


@pytest.mark.parametrize(
    ("when_full", "retries", "lacks_queue", "waits"),
    [
        ("reject", 0, False, False),
        ("block", 0, False, True),
        ("reject", 1, False, True),
        ("reject", 0, True, True),
    ],
    ids=["reject", "block", "retry", "missing queue"],
)
def test_a_sender_waits_after_a_rejection_unless_its_queue_rejects(
    make_shop, when_full, retries, lacks_queue, waits
):
    shop = make_shop(queues=three_places(when_full))
    rejection = PartlyRejected([0], "rejected", lacks_queue=lacks_queue)
    with failing(retrying, "publish_batch", rejection, spared=[1]), patch.object(Send, "pause") as pause:
        if waits:
            shop.a.apply_async(("only",), retries=retries)
        else:
            with pytest.raises(QueueFull, match="SEND-005"):
                shop.a.apply_async(("only",), retries=retries)
    assert (pause.called, shop.work()) == (waits, ["only"] if waits else [])
