"""Batch operations on each coordination store's real server."""

import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from celeriac.coordination import Change, Coordination
from celeriac.coordination.permits import (
    ConcurrencyPermitRequest,
    ParkedCopy,
    ParkedMessage,
    ParkedTaskTransfer,
    ParkTaskRequest,
    PermitStore,
)

pytestmark = [pytest.mark.typical, pytest.mark.full(on=["cluster", "postgres"])]

Eventually = Callable[..., object]

LONG = timedelta(seconds=60)
_STEPS = st.lists(
    st.tuples(st.sampled_from(["gather", "bundle", "withdraw", "stale"]), st.integers(1, 5)), max_size=40
)


@pytest.fixture
def permits(coordination: Coordination) -> PermitStore:
    return coordination.permits


@pytest.fixture
def limit() -> str:
    return f"shop/batch/{uuid4()}"


def call(limit: str, who: str, place: int = 0) -> ParkTaskRequest:
    return ParkTaskRequest(
        ConcurrencyPermitRequest(limit, 0, who, place), limit, f"message of {who}".encode()
    )


def batch(limit: str, who: str = "all") -> ParkedMessage:
    return ParkedMessage(f"{limit}/sent", who, f"batch {who}".encode())


def gather(permits: PermitStore, calls: list[ParkTaskRequest], wait: timedelta) -> int:
    """Park calls, and return how many are waiting for the same batch."""
    assert permits.park_tasks([each._replace(sweep_after=wait) for each in calls]) == ([], [])
    return permits.read_limit_usage([calls[0].applicant.limit])[0].parked


def bundle(
    permits: PermitStore, limit: str, calls: list[str], message: ParkedMessage, wait: timedelta
) -> bool:
    return permits.transfer_parked_tasks([ParkedTaskTransfer(limit, calls, message)], wait)[0]


def withdraw(store: Coordination, limit: str, ticket: str) -> None:
    store.commit(Change(drops=[ParkedCopy(limit, ticket)]))


def waiting(permits: PermitStore, limit: str) -> list[str]:
    return [each.ticket for each in permits.first_parked_messages(limit, 1000)]


def due(permits: PermitStore, prefix: str) -> list[str]:
    return [each.limit for each in permits.limits_due_for_sweep([prefix], 10)]


@pytest.fixture(autouse=True)
def remove_leftovers(coordination: Coordination, permits: PermitStore) -> Iterator[None]:
    """The tests reuse task ids, and an id can only be parked once."""
    yield
    for stored in list(permits.iter_parked_messages("shop/batch/")):
        withdraw(coordination, stored.limit, stored.ticket)


def test_calls_stay_parked_until_a_batch_replaces_them(permits: PermitStore, limit: str) -> None:
    assert gather(permits, [call(limit, "a", 1), call(limit, "c", 3)], LONG) == 2
    assert gather(permits, [call(limit, "b", 2)], LONG) == 3
    assert permits.find_parked_task("c") == (ParkedMessage(limit, "c", b"message of c"), 2)
    assert waiting(permits, limit) == ["a", "b", "c"]
    assert bundle(permits, limit, ["a", "b"], batch(limit), LONG)
    assert waiting(permits, limit) == ["c"]
    assert permits.find_parked_task("a") is None
    assert bundle(permits, limit, ["c"], batch(limit, "rest"), LONG)
    assert permits.active_limit_names(limit, 10) == [f"{limit}/sent"]


def test_another_call_with_the_same_id_is_not_replaced_by_a_stale_batch(
    permits: PermitStore, limit: str
) -> None:
    gather(permits, [call(limit, "a", 1), call(limit, "b", 2)], LONG)
    stale = ParkedTaskTransfer(limit, ["a", "b"], batch(limit), expected=b"an earlier message of a")
    assert permits.transfer_parked_tasks([stale], LONG) == [False]
    assert waiting(permits, limit) == ["a", "b"]
    assert permits.transfer_parked_tasks([stale._replace(expected=b"message of a")], LONG) == [True]


def test_withdrawn_call_cannot_be_batched(
    coordination: Coordination, permits: PermitStore, limit: str
) -> None:
    gather(permits, [call(limit, who) for who in "abc"], LONG)
    withdraw(coordination, limit, "b")
    assert not bundle(permits, limit, ["a", "b", "c"], batch(limit), LONG)
    assert waiting(permits, limit) == ["a", "c"]
    assert bundle(permits, limit, ["a", "c"], batch(limit), LONG)
    assert not bundle(permits, limit, ["a", "c"], batch(limit, "again"), LONG)


@pytest.mark.full
@pytest.mark.slow
def test_batch_is_handed_off_until_it_is_confirmed(
    permits: PermitStore, limit: str, eventually: Eventually
) -> None:
    gather(permits, [call(limit, "a")], LONG)
    assert bundle(permits, limit, ["a"], batch(limit), LONG)
    assert eventually(lambda: due(permits, limit), within=60) == [batch(limit).limit]
    assert permits.release_next_parked_tasks(batch(limit).limit) == [batch(limit)]
    permits.confirm_released_tasks_published([(batch(limit), timedelta())])
    assert permits.active_limit_names(limit, 10) == []


def test_batch_is_due_when_its_first_call_has_waited(
    permits: PermitStore, limit: str, eventually: Eventually
) -> None:
    gather(permits, [call(limit, "a")], timedelta(milliseconds=1))
    assert eventually(lambda: due(permits, limit), within=60) == [limit]
    assert due(permits, f"other/{limit}") == []
    permits.postpone_sweeps({limit: LONG})
    gather(permits, [call(f"{limit} late", "b"), call(f"{limit} late", "c")], LONG)
    assert due(permits, limit) == []
    # The wait starts again for the calls that a batch leaves behind.
    assert bundle(permits, f"{limit} late", ["b"], batch(f"other/{limit}"), timedelta(milliseconds=1))
    assert eventually(lambda: due(permits, limit), within=60) == [f"{limit} late"]


@settings(
    max_examples=12,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(steps=_STEPS)
def test_each_call_is_in_exactly_one_place_after_any_operations(
    coordination: Coordination, permits: PermitStore, steps: list[tuple[str, int]]
) -> None:
    """Compare the store with a list."""
    limit = f"shop/batch/{uuid4()}"
    line: list[str] = []
    gone: list[str] = []
    for turn, (what, number) in enumerate(steps):
        if what == "gather":
            some = [f"{limit[-12:]}-{turn}-{each}" for each in range(number)]
            line += some
            offers = [call(limit, who, turn * 10 + place) for place, who in enumerate(some)]
            assert gather(permits, offers, LONG) == len(line)
        elif what == "bundle" and line:
            some, line = line[:number], line[number:]
            gone += some
            assert bundle(permits, limit, some, batch(limit, f"batch {turn}"), LONG)
        elif what == "withdraw" and line:
            gone.append(line.pop(number % len(line)))
            withdraw(coordination, limit, gone[-1])
        elif what == "stale" and gone and line:
            some = [line[0], gone[number % len(gone)]]
            assert not bundle(permits, limit, some, batch(limit, f"stale {turn}"), LONG)
        assert waiting(permits, limit) == line


def test_concurrent_batching_takes_each_call_once(permits: PermitStore, limit: str) -> None:
    taken: list[str] = []
    trouble: list[Exception] = []

    def work(me: int) -> None:
        try:
            for number in range(20):
                there = gather(permits, [call(limit, f"{me}-{number}", number)], LONG)
                while there >= 5 and len(some := waiting(permits, limit)[:5]) == 5:
                    if bundle(permits, limit, some, batch(limit, f"{me}-{number}-{uuid4()}"), LONG):
                        taken.extend(some)
        except Exception as error:
            trouble.append(error)

    threads = [threading.Thread(target=work, args=(me,)) for me in range(6)]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    assert trouble == []
    assert sorted([*taken, *waiting(permits, limit)]) == sorted(
        f"{me}-{n}" for me in range(6) for n in range(20)
    )
