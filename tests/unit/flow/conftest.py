"""Fixtures for the tests of flow control."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import time_machine

from applications.inline_shop import MakeShop, Shop, SkipMinutes
from applications.merging_site import OpenSite, Site
from celeriac.publish.outbox.relay import OutboxRelay


@pytest.fixture
def skip_minutes() -> Iterator[SkipMinutes]:
    """Move the wall clock forward, and with it the clock by which an app's SQLite store expires reservations."""

    def skip(shop: Shop, minutes: float) -> None:
        traveller.shift(timedelta(minutes=minutes))
        shop.flow.store._clock_offset_s += minutes * 60

    with time_machine.travel(datetime.now(UTC)) as traveller:
        yield skip


@pytest.fixture
def open_site(make_shop: MakeShop, tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> OpenSite:
    monkeypatch.setattr(OutboxRelay, "wake", lambda *_, **__: None)
    return lambda policy, **plan: Site(make_shop, f"sqlite:///{tmp_path}/site.db", policy, **plan)
