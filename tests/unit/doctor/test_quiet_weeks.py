"""A week of the notifier's checks in small systems: silence while they are healthy, and one alert for each stall."""

import pytest

from applications.quiet_system import DAY, HOUR, STALL_S, QuietSystem

#: Each week is a seed, and how often the detector runs.
MORE_WEEKS = [pytest.param(seed, 240, marks=pytest.mark.full) for seed in range(2, 7)]
STALLS = {
    "hang": 1 * DAY + 10.1 * HOUR,
    "worker": 2 * DAY + 12.1 * HOUR,
    "beat": 3 * DAY + 19.1 * HOUR,
    "autoscaler": 4 * DAY + 7.9 * HOUR,
    "host": 5 * DAY + 4.1 * HOUR,
}


@pytest.mark.full
@pytest.mark.parametrize(("seed", "detect_every_s"), [(0, 600), *MORE_WEEKS])
def test_healthy_week_sends_nothing(seed, detect_every_s, monkeypatch):
    records = QuietSystem(seed, {}, monkeypatch).watch(detect_every_s)
    assert [(each.opened_at / HOUR, each.title, each.detail) for each in records] == []


@pytest.mark.parametrize(("seed", "detect_every_s"), [(1, 600), *MORE_WEEKS])
@pytest.mark.slow
def test_each_stall_is_announced_once_and_ends(seed, detect_every_s, monkeypatch):
    records = QuietSystem(seed, STALLS, monkeypatch).watch(detect_every_s)

    def stall_of(record):
        during = (kind for kind, at in STALLS.items() if at < record.opened_at < at + STALL_S)
        return next(during, f"{record.title} at {record.opened_at / HOUR}: {record.detail}")

    assert [stall_of(each) for each in records] == list(STALLS), [each.title for each in records]
    for record, at in zip(records, STALLS.values(), strict=True):
        assert [each.event for each in record.notifications] == ["opened", "ended"]
        assert at + STALL_S <= record.ended_at < at + STALL_S + HOUR / 4
