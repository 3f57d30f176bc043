"""Fixtures that all unit tests share."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from applications.inline_shop import MakeShop, Shop
from celeriac import Policy
from support.loops import stopping_endless_loops


@pytest.fixture(autouse=True)
def stop_endless_loops() -> Iterator[None]:
    with stopping_endless_loops():
        yield


@pytest.fixture
def make_shop(tmp_path: Path) -> Iterator[MakeShop]:
    """Make apps that share their stores: `make_shop(policy_of_a, policy_of_b, **plan)`."""
    shops: list[Shop] = []

    def make(*policies: Policy | None, **plan: Any) -> Shop:
        shops.append(Shop(tmp_path, *policies, **plan))
        return shops[-1]

    yield make
    for shop in shops:
        shop.app.close()
