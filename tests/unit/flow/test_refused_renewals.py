"""A refused renewal ends a permit only if the permit can have expired."""

import math
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from celeriac.coordination.permits import Permit
from celeriac.flow.permits import leases

pytestmark = pytest.mark.typical


@pytest.mark.parametrize(
    ("asked_after_s", "reply_s", "left_s"),
    [(5, 0, math.inf), (24, 0, math.inf), (31, 0, None), (5, 26, None)],
)
def test_refusal_before_expiry_means_that_the_store_lost_its_data(
    monkeypatch, asked_after_s, reply_s, left_s
):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(leases, "time", clock)
    monkeypatch.setattr(leases, "BackgroundLoop", Mock())

    def refuse(*_):
        clock.now += reply_s
        return [False]

    store = Mock(renew=Mock(side_effect=refuse))
    store.acquire.return_value = Permit("limit", "ticket", "run"), ""
    held = leases.HeldPermitLeases(Mock(permits=store), Mock())
    held.acquire(Mock(), "task", "run")
    for pause_s in (asked_after_s, 3600):
        clock.now += pause_s
        held._renew_permits()
        assert list(held.seconds_left().values()) == [left_s]
    assert store.renew.call_count == 1
