"""However a task with `pickle` is called, it receives equal arguments or the call is refused."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from typing import Any

import pytest
from celery import chain, chord, group

from applications.inline_shop import MakeShop, Shop
from celeriac import Batch, Operator, Policy, Schedule, Unique
from celeriac.errors import ScheduleError, SendingError

PICKLE = Policy(pickle=True)
#: Each sends a call of the task "a" inside the message of another task.
CARRIERS: dict[str, Callable[[Shop, Any], object]] = {
    "chain": lambda shop, value: chain(shop.b.si("b"), shop.a.si(value)).delay(),
    "keyword": lambda shop, value: chain(shop.b.si("b"), shop.a.si(value=value)).delay(),
    "group step": lambda shop, value: chain(shop.b.si("b"), group(shop.a.si(value), shop.b.si("b"))).delay(),
    "chord": lambda shop, value: chord([shop.b.si("b"), shop.b.si("b")], shop.a.si(value)).delay(),
    "link": lambda shop, value: shop.b.apply_async(["b"], link=shop.a.si(value)),
    "errback": lambda shop, value: shop.b.apply_async(["b"], {"fails": True}, link_error=shop.a.si(value)),
    "later errback": lambda shop, value: chain(
        shop.b.si("b"), shop.b.si("b", fails=True).on_error(shop.a.si(value))
    ).delay(),
    "map": lambda shop, value: shop.a.map([value]).delay(),
    "chunks": lambda shop, value: shop.a.chunks([(value,)], 1).apply_async(),
    "later map": lambda shop, value: chain(shop.b.si("b"), shop.a.starmap([(value,)])).delay(),
}


@pytest.mark.parametrize("carrier", CARRIERS)
def test_carried_call_is_refused_only_if_json_would_change_it(make_shop: MakeShop, carrier: str) -> None:
    shop = make_shop(PICKLE)
    shop.app.set_current()
    for changed in ((1, 2), {1: "one"}):
        with pytest.raises(SendingError, match="SEND-727"):
            CARRIERS[carrier](shop, changed)
    assert shop.take_queued() == []
    intact = {"sizes": [1, 2], "at": datetime(2027, 1, 2, tzinfo=UTC)}
    CARRIERS[carrier](shop, intact)
    shop.work(lambda: intact in shop.ran)


@pytest.mark.parametrize("has_dependency", [False, True])
def test_chain_of_lazy_groups_can_be_sent(make_shop: MakeShop, has_dependency: bool) -> None:
    shop = make_shop()
    shop.app.set_current()
    options = {"after": shop.b.delay("first")} if has_dependency else {}
    levels = [group(map(shop.a.si, [[level, 0], [level, 1]])) for level in range(4)]

    chain(*levels, shop.b.si("last")).apply_async(**options)

    ran = shop.work(lambda: "last" in shop.ran)
    assert [call[0] for call in ran if isinstance(call, list)] == [0, 0, 1, 1, 2, 2, 3, 3]


def test_carried_call_without_pickle_travels_as_json(make_shop: MakeShop) -> None:
    shop = make_shop(b=PICKLE)
    chain(shop.b.si((1, 2)), shop.a.si((3, 4))).delay()
    assert shop.work() == [(1, 2), [3, 4]]


@pytest.mark.parametrize(
    "policy",
    [PICKLE, Policy(pickle=True, key="key", concurrency=1), Policy(pickle=True, unique=Unique())],
    ids=["plain", "keyed", "unique"],
)
def test_send_task_pickles(make_shop: MakeShop, policy: Policy) -> None:
    shop = make_shop(policy)
    values = [(1, 2), Fraction(1, 2), [1, 2]]
    results = [shop.app.send_task("a", [value]) for value in values]
    shop.work(lambda: all(result.ready() for result in results))
    assert sorted(map(repr, shop.ran)) == sorted(map(repr, values))


def test_send_task_pickles_the_calls_of_a_batch(make_shop: MakeShop) -> None:
    shop = make_shop(tasks={"save": Policy(pickle=True, batch=Batch(size=2, wait=timedelta(hours=1)))})

    @shop.task
    def save(rows: list[Any]) -> None:
        shop.ran.extend(rows)

    for row in ((1, 2), [3]):
        shop.app.send_task("save", [row])
    assert shop.work(lambda: shop.ran) == [(1, 2), [3]]


def test_stored_schedule_is_refused_if_json_would_change_its_arguments(make_shop: MakeShop) -> None:
    operator = Operator(make_shop(PICKLE).app)
    hourly = timedelta(hours=1)
    with pytest.raises(ScheduleError, match="SCHED-009"):
        operator.set_schedule("pairs", Schedule(task="a", every=hourly, args=((1, 2),)))
    assert operator.set_schedule("pairs", Schedule(task="a", every=hourly, args=([1, 2],)))
