"""Leader election between beats, with a controlled clock."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from celeriac.coordination.sql.store import SqlCoordination
from celeriac.errors import CoordinationUnavailable
from celeriac.schedule.leadership import LeaderElection
from celeriac.system.clock import Clock

TTL = timedelta(seconds=10)


class Time:
    def __init__(self) -> None:
        self.now = 1000.0
        self.clock = Clock(wall=lambda: self.now + 1e9, steady=lambda: self.now)


@pytest.fixture
def time() -> Time:
    return Time()


@pytest.fixture
def store(tmp_path: Path, time: Time) -> Iterator[SqlCoordination]:
    made = SqlCoordination(f"sqlite:///{tmp_path / 'state.db'}", clock=time.clock)
    yield made
    made.close()


@pytest.fixture
def beat(store: SqlCoordination, time: Time) -> Callable[[], LeaderElection]:
    return lambda: LeaderElection(store, "shop", TTL, time.clock)


def test_one_leads_and_the_others_follow(beat: Callable[[], LeaderElection]) -> None:
    a, b, c = beat(), beat(), beat()
    assert a.acquire_or_renew_lease() is not None
    assert b.acquire_or_renew_lease() is None
    assert c.acquire_or_renew_lease() is None
    assert len({each.holder for each in (a, b, c)}) == 3


def test_leader_that_renews_its_lease_stays_leader(beat: Callable[[], LeaderElection], time: Time) -> None:
    a, b = beat(), beat()
    term = a.acquire_or_renew_lease()
    for _ in range(100):
        time.now += 1
        assert a.acquire_or_renew_lease() == term
        assert b.acquire_or_renew_lease() is None


def test_silent_leader_is_replaced_within_its_ttl_plus_one_second(
    beat: Callable[[], LeaderElection], time: Time
) -> None:
    a, b = beat(), beat()
    first = a.acquire_or_renew_lease()
    silent_since = time.now
    while (second := b.acquire_or_renew_lease()) is None:
        time.now += b.seconds_until_next_attempt
    assert time.now - silent_since <= 11
    assert first is not None
    assert second.number > first.number
    assert a.acquire_or_renew_lease() is None, "it wakes"
    assert a.unexpired_lease_term() is None


def test_a_leader_stops_trusting_its_term_before_the_store_does(
    beat: Callable[[], LeaderElection], store: SqlCoordination, time: Time
) -> None:
    a = beat()
    term = a.acquire_or_renew_lease()
    time.now += 8.1
    assert a.unexpired_lease_term() is None
    assert store.current_lease("shop/beat") == term
    assert a.acquire_or_renew_lease() == term, "nobody followed: the store gives it the same term again"


def test_lease_time_counts_from_before_the_renewal_request(
    beat: Callable[[], LeaderElection], store: SqlCoordination, time: Time, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = beat()
    a.acquire_or_renew_lease()
    renew = store.renew

    def slowly(*args: object) -> bool:
        time.now += 6
        return renew(*args)  # type: ignore[arg-type]

    monkeypatch.setattr(store, "renew", slowly)
    time.now += 2.5
    assert a.acquire_or_renew_lease() is not None
    time.now += 2.1
    assert a.unexpired_lease_term() is None, "8.1 s after it was asked for, though 2.1 s after the answer"


def test_resigned_leader_is_replaced_immediately(beat: Callable[[], LeaderElection], time: Time) -> None:
    a, b = beat(), beat()
    first = a.acquire_or_renew_lease()
    assert b.acquire_or_renew_lease() is None
    a.resign()
    time.now += b.seconds_until_next_attempt
    second = b.acquire_or_renew_lease()
    assert first is not None
    assert second is not None
    assert second.number > first.number
    assert b.seconds_until_next_attempt <= 2.5


def test_leader_keeps_leading_during_an_outage_until_its_lease_expires(
    beat: Callable[[], LeaderElection], store: SqlCoordination, time: Time, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = beat(), beat()
    a.acquire_or_renew_lease()

    def away(*_: object) -> None:
        raise CoordinationUnavailable("COORD-006", "the store is away")

    monkeypatch.setattr(store, "renew", away)
    monkeypatch.setattr(store, "acquire", away)
    led_until = time.now
    for _ in range(30):
        time.now += 0.5
        assert b.acquire_or_renew_lease() is None
        if a.acquire_or_renew_lease() is not None:
            led_until = time.now
    assert 7.5 <= led_until - 1000 <= 8.0


def test_rejected_write_makes_the_leader_recheck_its_lease(
    beat: Callable[[], LeaderElection], store: SqlCoordination, time: Time
) -> None:
    a = beat()
    term = a.acquire_or_renew_lease()
    assert term is not None
    store.release(term)
    assert a.acquire_or_renew_lease() == term, "it cannot know"
    a.make_lease_renewal_due_now()
    assert a.acquire_or_renew_lease() is None
