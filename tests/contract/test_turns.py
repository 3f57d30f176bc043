"""Priorities, turns and kept reservations in the `PermitStore` protocol, on each coordination store."""

import random
import time
from datetime import timedelta

import pytest

from celeriac.coordination import Change
from celeriac.coordination.permits import (
    ORDERED_RUN,
    ConcurrencyPermitRequest,
    ParkedCopy,
    ParkTaskRequest,
    PermitStore,
)
from celeriac.flow.identity import short_sha256_digest
from support.waiting import eventually

pytestmark = pytest.mark.full(on=["cluster"])

LIMIT, GROUP = "shop/limit/imports", "shop/imports"
LONG, SHORT = timedelta(seconds=60), timedelta(milliseconds=20)


class Line:
    """A limit that releases tasks only when asked. A ticket starts with the letter of its key."""

    def __init__(self, permits: PermitStore, *, is_fair: bool = True) -> None:
        self.permits, self.is_fair, self.sent_at = permits, is_fair, {}

    def request(self, ticket: str, priority: int = 0, capacity: int = 0) -> ConcurrencyPermitRequest:
        place = self.sent_at.setdefault(ticket, time.time_ns() // 1000 + len(self.sent_at))
        key = short_sha256_digest(ticket[0]) if self.is_fair else ""
        return ConcurrencyPermitRequest(LIMIT, capacity, ticket, place, priority, key)

    def park(self, tickets: str, priority: int = 0) -> None:
        entries = [ParkTaskRequest(self.request(it, priority), GROUP, it.encode()) for it in tickets.split()]
        assert self.permits.park_tasks(entries) == ([], [])

    def park_each(self, tickets: str, priority: int = 0) -> None:
        for ticket in tickets.split():
            self.park(ticket, priority)

    def order(self) -> str:
        return " ".join(parked.ticket for parked in self.permits.first_parked_messages(LIMIT, 1000))

    def pop(self) -> str:
        [handoff] = self.permits.release_next_parked_tasks(LIMIT, 1)
        self.permits.release_next_parked_tasks(LIMIT, 0)
        self.permits.confirm_released_tasks_published([(handoff, timedelta())])
        return handoff.ticket


@pytest.fixture
def line(coordination) -> Line:
    return Line(coordination.permits)


@pytest.mark.parametrize("is_fair", [False, True])
def test_a_higher_priority_is_ahead_and_the_oldest_task_is_still_reported(line, is_fair):
    line.is_fair = is_fair
    line.park("a1 a2")
    line.park("a3", priority=-2)
    line.park("a4 a5", priority=9)
    line.park("a6", priority=1)
    assert line.order() == "a4 a5 a6 a1 a2 a3"
    [summary] = line.permits.summarize_parked_groups("shop/", 0, None)
    assert (summary.parked, summary.first_place) == (6, line.sent_at["a1"])


def test_a_new_key_joins_the_next_round_and_then_takes_turns(line):
    line.park("a1 a2 a3 a4 a5")
    line.park_each("b1 b2 c1 d1 c2")
    assert line.order() == "a1 a2 b1 c1 d1 a3 b2 c2 a4 a5"


def test_keys_that_are_parked_together_take_turns(line):
    line.park("a1 a2 a3 b1 b2 c1")
    # SQL decides for the whole batch at once, so the new keys still join the first round.
    assert line.order() in ("a1 a2 b1 c1 a3 b2", "a1 b1 c1 a2 b2 a3")


def test_parking_a_task_again_does_not_move_it(line):
    line.park_each("a1 a2 a3 b1")
    line.park("a1 a2")
    line.park("a4")
    assert line.order() == "a1 a2 b1 a3 a4"


def test_removed_tasks_do_not_count_against_their_key(coordination, line):
    line.park_each("a1 a2 a3 a4 b1 b2 b3")
    for ticket in ("a2", "a3", "a4"):
        coordination.commit(Change(drops=[ParkedCopy(LIMIT, ticket)]))
    line.park("a5")
    assert line.order() == "a1 a5 b1 b2 b3"


def test_a_task_that_has_had_its_turn_returns_to_the_front(line):
    assert line.permits.reserve_permits([line.request("a0", capacity=1)], LONG) == [True]
    line.park("a1 a2 a3")
    line.park("a0")
    assert line.order() == "a0 a1 a2 a3"


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 6))])
def test_no_key_starts_more_than_twice_before_another_waiting_key(line, seed):
    rng, waiting, passed, sent = random.Random(seed), {key: [] for key in "abcde"}, {}, 0
    for _ in range(70):
        if rng.random() < 0.35 or not any(waiting.values()):
            key = rng.choice("aabcde")
            tickets = [f"{key}{sent + number}" for number in range(rng.choice((1, 1, 6)))]
            sent += len(tickets)
            line.park(" ".join(tickets))
            waiting[key] += tickets
            continue
        key = (ticket := line.pop())[0]
        assert ticket == waiting[key].pop(0)
        passed[key] = []
        for other in waiting.keys() - {key}:
            passed[other] = [*passed.get(other, ()), key] if waiting[other] else []
            assert passed[other].count(key) <= 2


def test_an_ordered_run_waits_for_the_task_whose_lease_has_expired(coordination):
    line, permits = Line(coordination.permits, is_fair=False), coordination.permits
    first, second = (line.request(ticket, capacity=1) for ticket in ("a1", "a2"))
    assert permits.acquire(first, f"1{ORDERED_RUN}", SHORT).permit

    def has_expired() -> bool:
        assert permits.acquire(second, f"2{ORDERED_RUN}", LONG).permit is None
        return permits.read_limit_usage([LIMIT])[0][2:] == (0, 1, 0)

    eventually(has_expired)
    assert permits.acquire(first, f"3{ORDERED_RUN}", LONG).permit


def test_a_release_does_not_shorten_an_extended_reservation(coordination):
    line, permits = Line(coordination.permits, is_fair=False), coordination.permits
    request = line.request("a1", capacity=1)
    permit = permits.acquire(request, "1", LONG).permit
    permits.extend_reservation(request, LONG)
    permits.release(permit, reserve_for=SHORT)
    time.sleep(2 * SHORT.total_seconds())
    permits.release_next_parked_tasks(LIMIT, expire=True)
    assert permits.running_and_reserved_tickets(LIMIT) == ["a1"]
