"""The plan's `expires` applies to a call by name, although its sender has not imported the task."""

from datetime import UTC, datetime, timedelta

import pytest

from applications.inline_shop import MakeShop, Shop
from celeriac import Policy, Unique
from celeriac.message import TaskMessage
from support.messages import take_all

HOUR = timedelta(hours=1)


def queued_expiries(shop: Shop) -> list[float]:
    return [TaskMessage(headers=each.headers).expires_at for each in take_all(shop.app)]


@pytest.mark.parametrize(
    "policy",
    [Policy(expires=HOUR), Policy(expires=HOUR, concurrency=1), Policy(expires=HOUR, unique=Unique())],
)
def test_call_of_a_task_that_is_not_imported_expires(make_shop: MakeShop, policy: Policy) -> None:
    shop = make_shop(tasks={"remote": policy})
    earliest = datetime.now(UTC) + HOUR
    shop.app.send_task("remote")
    latest = datetime.now(UTC) + HOUR
    [expiry] = queued_expiries(shop)
    assert earliest.timestamp() <= expiry <= latest.timestamp()


def test_own_expiry_of_a_call_takes_precedence(make_shop: MakeShop) -> None:
    shop = make_shop(a=Policy(expires=HOUR), tasks={"remote": Policy(expires=HOUR)})
    chosen = datetime.now(UTC) + 5 * HOUR
    shop.app.send_task("remote", expires=chosen)
    shop.a.apply_async(expires=None)
    assert queued_expiries(shop) == [chosen.timestamp(), 0]


def test_event_does_not_expire_with_a_glob(make_shop: MakeShop) -> None:
    shop = make_shop(tasks={"*": Policy(expires=HOUR)})
    shop.app.send_task("celery.tell", ["paid"])
    assert queued_expiries(shop) == [0]


def test_call_of_an_imported_task_expires_unless_it_declines_to(make_shop: MakeShop) -> None:
    shop = make_shop(Policy(expires=timedelta(hours=1)))
    shop.app.finalize()
    shop.app.send_task("a")
    shop.a.apply_async(expires=None)
    by_name, without_expiry = take_all(shop.app)
    assert by_name.headers["expires"] is not None
    assert without_expiry.headers["expires"] is None
