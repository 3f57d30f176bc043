"""The slots of a worker share Celery's rate limit, and take turns."""

from types import SimpleNamespace

from celeriac.executors.processes import rate_limits
from celeriac.executors.processes.rate_limits import SharedRateLimitFile, SharedTokenBucket


def test_slots_start_in_the_order_in_which_they_asked_and_never_too_close_together(monkeypatch):
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr(rate_limits, "time", SimpleNamespace(monotonic=lambda: clock.now))
    starts = SharedRateLimitFile()
    first, second = (SharedTokenBucket(starts, "shop.work", 1.0) for _ in range(2))
    assert first.can_consume()
    assert not second.can_consume()
    assert not first.can_consume()
    assert (second.expected_time(), first.expected_time()) == (1.0, 2.0)
    clock.now = 101.5
    assert not first.can_consume()
    assert second.can_consume()
    clock.now = 102.0
    assert not first.can_consume()
    clock.now = 102.5
    assert first.can_consume()
