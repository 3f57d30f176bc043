"""A value that contains itself or is nested very deeply is refused with a coded error, and nothing is sent."""

import pytest

from applications.inline_shop import MakeShop
from celeriac import Policy, Unique, tell
from celeriac.errors import SendingError


def nested(wrap, depth: int) -> object:
    value: object = 1
    for _ in range(depth):
        value = wrap(value)
    return value


CYCLE: dict[str, object] = {}
CYCLE["headers"] = CYCLE
# Python 3.14 recurses for as long as the stack has room.
DEEP = nested(lambda inner: [inner], 200_000)
UNIQUE = Policy(unique=Unique())


@pytest.mark.parametrize("value", [CYCLE, DEEP], ids=["cyclic", "deep"])
def test_keys_headers_and_unique_arguments(make_shop: MakeShop, value: object) -> None:
    shop = make_shop(UNIQUE)
    for send in (
        lambda: shop.a.delay(value),
        lambda: shop.a.apply_async(headers={"headers": value}),
        lambda: shop.b.apply_async(key=value),
        lambda: shop.b.apply_async(headers={"tenant": value}),
    ):
        with pytest.raises(SendingError, match="contains itself"):
            send()
    assert shop.take_queued() == []


@pytest.mark.slow
def test_pickled_arguments_event_keys_and_nested_sets(make_shop: MakeShop) -> None:
    shop = make_shop(Policy(pickle=True), UNIQUE)
    for send in (
        lambda: shop.a.delay(DEEP),
        lambda: tell("paid", key=DEEP, app=shop.app),
        lambda: shop.b.delay(nested(lambda inner: frozenset([inner]), 20)),
    ):
        with pytest.raises(SendingError, match="SEND-670"):
            send()
