"""When a worker gives up a permit that it has not renewed, or a message that another worker has started."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from celeriac.executors import lost_leases


@pytest.fixture
def is_given_up(monkeypatch):
    """Check one permit after a pause, given the seconds that it has left."""
    clock, flow = SimpleNamespace(now=0.0, monotonic=lambda: clock.now), Mock()
    monkeypatch.setattr(lost_leases, "time", clock)
    monkeypatch.setattr(lost_leases, "flow_of", lambda _: flow)
    guard = lost_leases.LeaseGuard(Mock())

    def check(*, after_s, left_s):
        clock.now += after_s
        flow.leases.seconds_left.return_value = {"permit": left_s}
        return bool(guard._expiring_permits())

    return check


def test_permit_is_given_up_five_seconds_before_it_expires(is_given_up):
    assert not is_given_up(after_s=0.25, left_s=5.1)
    assert is_given_up(after_s=0.25, left_s=4.85)


def test_permit_can_be_renewed_after_each_stall(is_given_up):
    for _ in range(2):
        assert not is_given_up(after_s=40, left_s=-10)
        assert not is_given_up(after_s=0.25, left_s=29)


@pytest.mark.parametrize(("after_s", "left_s"), [(2.5, -12.5), (40, -50), (0.25, None)])
def test_permit_is_given_up_if_that_renewal_is_late_or_refused(is_given_up, after_s, left_s):
    assert not is_given_up(after_s=40, left_s=-10)
    assert is_given_up(after_s=after_s, left_s=left_s)


@pytest.mark.parametrize(
    ("answers", "is_stopped"), [([True], False), ([True, False, True], False), ([False, True, True], True)]
)
def test_copy_that_is_deferred_at_once_does_not_stop_a_task(monkeypatch, answers, is_stopped):
    monkeypatch.setattr(lost_leases, "flow_of", lambda _: Mock())
    guard, request = lost_leases.LeaseGuard(Mock()), Mock(**{"message.delivery_info": {}})
    log = Mock(**{"read.side_effect": [{"1" * 16} if has_started else set() for has_started in answers]})
    monkeypatch.setattr(lost_leases, "run_log_of", lambda _: log)
    monkeypatch.setattr(guard, "_endangered_requests", lambda: [(request, None)])
    for _ in answers:
        guard._find_tasks_started_elsewhere()
    assert (request in guard._started_elsewhere) == is_stopped
