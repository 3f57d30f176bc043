"""The `Coordination` protocol, run against each store on its real server."""

import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from itertools import pairwise
from multiprocessing import get_context
from typing import TypeVar
from uuid import uuid4

import pytest

from celeriac.coordination import (
    ABSENT,
    ANY_VERSION,
    ConditionalWrite,
    Coordination,
    LeaseTerm,
    RateSpec,
    VersionedValue,
    open_coordination,
)
from servers.postgres_server import PostgresServer

pytestmark = pytest.mark.sampled(one_in=3)

Eventually = Callable[..., object]
Answer = TypeVar("Answer")

LONG = timedelta(seconds=60)
SHORT = timedelta(milliseconds=60)
#: For a step that must happen before an expiry. If a stall makes it too late, the test repeats it with the next TTL.
GROWING_TTLS = [timedelta(seconds=seconds) for seconds in (0.2, 1, 5, 25)]


@pytest.fixture
def url(coordination_url: str) -> str:
    return coordination_url


@pytest.fixture
def store(coordination: Coordination) -> Coordination:
    return coordination


@pytest.fixture
def name() -> str:
    return f"shop/{uuid4()}"


def test_store_implements_the_protocol(store: Coordination) -> None:
    assert isinstance(store, Coordination)


# Leases


def test_one_holder_at_a_time(store: Coordination, name: str) -> None:
    term = store.acquire(name, "a", LONG)
    assert term is not None
    assert (term.name, term.holder) == (name, "a")
    assert store.acquire(name, "b", LONG) is None
    assert store.current_lease(name) == term


def test_unused_lease_has_no_holder(store: Coordination, name: str) -> None:
    assert store.current_lease(name) is None


def test_reacquiring_a_lease_keeps_the_term(store: Coordination, name: str) -> None:
    first = store.acquire(name, "a", LONG)
    assert store.acquire(name, "a", LONG) == first


def test_numbers_grow_with_every_term(store: Coordination, name: str) -> None:
    numbers = []
    for holder in ("a", "b", "a", "a"):
        term = store.acquire(name, holder, LONG)
        assert term is not None
        numbers.append(term.number)
        assert store.release(term)
    assert numbers == sorted(set(numbers))


def test_released_lease_has_no_holder(store: Coordination, name: str) -> None:
    term = store.acquire(name, "a", LONG)
    assert term is not None
    assert store.release(term)
    assert store.current_lease(name) is None
    assert not store.release(term)
    assert not store.renew(term, LONG)


def test_expired_lease_can_be_acquired(store: Coordination, name: str, eventually: Eventually) -> None:
    old = store.acquire(name, "a", SHORT)
    new = eventually(lambda: store.acquire(name, "b", LONG), within=60)
    assert old is not None
    assert new.number > old.number  # type: ignore[attr-defined]
    assert store.current_lease(name) == new


def test_expired_leader_cannot_renew_lease(store: Coordination, name: str, eventually: Eventually) -> None:
    term = store.acquire(name, "a", SHORT)
    assert term is not None
    eventually(lambda: store.current_lease(name) is None, within=60)
    assert not store.renew(term, LONG)
    assert not store.release(term)


def test_expired_leader_reacquires_with_a_new_term(
    store: Coordination, name: str, eventually: Eventually
) -> None:
    old = store.acquire(name, "a", SHORT)
    eventually(lambda: store.current_lease(name) is None, within=60)
    new = store.acquire(name, "a", LONG)
    assert old is not None
    assert new is not None
    assert new.number > old.number
    assert not store.renew(old, LONG)


def test_expired_leader_cannot_release_the_next_term(
    store: Coordination, name: str, eventually: Eventually
) -> None:
    old = store.acquire(name, "a", SHORT)
    new = eventually(lambda: store.acquire(name, "b", LONG), within=60)
    assert old is not None
    assert not store.release(old)
    assert not store.renew(old, LONG)
    assert store.current_lease(name) == new


def test_renewing_makes_a_short_lease_last(store: Coordination, name: str, eventually: Eventually) -> None:
    for ttl in GROWING_TTLS:
        term = store.acquire(name, "a", ttl)
        assert term is not None
        if is_renewed := store.renew(term, LONG):
            break
    assert is_renewed
    assert store.acquire(f"{name}/not renewed", "a", ttl) is not None
    eventually(lambda: store.current_lease(f"{name}/not renewed") is None)
    assert store.acquire(name, "b", LONG) is None
    assert store.current_lease(name) == term


def test_concurrent_first_use_of_a_postgres_database_succeeds(
    postgres_server: PostgresServer, name: str
) -> None:
    terms = _at_once(
        4, lambda store, who: store.acquire(name, str(who), LONG), postgres_server.new_database()
    )
    assert sum(term is not None for term in terms) == 1


def test_only_one_concurrent_caller_acquires_the_lease(url: str, name: str) -> None:
    got = _at_once(8, lambda store, who: store.acquire(name, f"holder-{who}", LONG), url)
    assert sum(term is not None for term in got) == 1


# Documents


def test_swap_requires_the_current_version(store: Coordination, name: str) -> None:
    assert store.load_document(name) is None
    assert store.compare_and_swap(name, ABSENT, b"one")
    assert not store.compare_and_swap(name, ABSENT, b"other")
    first = store.load_document(name)
    assert first is not None
    assert first.value == b"one"
    assert store.compare_and_swap(name, first.version, b"\x00\xff two")
    assert not store.compare_and_swap(name, first.version, b"three")
    second = store.load_document(name)
    assert second is not None
    assert second.value == b"\x00\xff two"
    assert second.version not in (first.version, ABSENT)


def test_any_version_creates_or_replaces_a_document(store: Coordination, name: str) -> None:
    first = store.compare_and_swap(name, ANY_VERSION, b"one")
    second = store.compare_and_swap(name, ANY_VERSION, b"two")
    assert first != ABSENT
    assert not store.compare_and_swap(name, first, b"three")
    assert store.load_document(name) == (b"two", second)


def test_missing_document_cannot_be_updated(store: Coordination, name: str) -> None:
    assert not store.compare_and_swap(name, 17, b"one")
    assert store.load_document(name) is None


def test_expired_document_version_is_not_reused(
    store: Coordination, name: str, eventually: Eventually
) -> None:
    assert store.compare_and_swap(name, ABSENT, b"one", SHORT)
    first = store.load_document(name)
    eventually(lambda: store.load_document(name) is None, within=60)
    assert first is None or not store.compare_and_swap(name, first.version, b"two")
    assert store.compare_and_swap(name, ABSENT, b"one")
    again = store.load_document(name)
    assert again is not None
    assert first is None or again.version != first.version


def test_swap_without_a_ttl_clears_the_earlier_ttl(
    store: Coordination, name: str, eventually: Eventually
) -> None:
    for ttl in GROWING_TTLS:
        version = store.compare_and_swap(name, ABSENT, b"short", ttl)
        assert version
        if store.compare_and_swap(name, version, b"long"):
            break
    assert store.compare_and_swap(f"{name}/other", ABSENT, b"a later one", ttl)
    eventually(lambda: store.load_document(f"{name}/other") is None, within=60)
    assert store.load_document(name) is not None


def test_more_documents_can_be_read_than_a_statement_has_parameters(store: Coordination, name: str) -> None:
    keys = [f"{name}/{number}" for number in range(70_000)]
    stored = {key: key.encode() for key in (keys[0], keys[40_000], keys[-1])}
    store.compare_and_swap_many([ConditionalWrite(key, ABSENT, value) for key, value in stored.items()])
    documents = zip(keys, store.load_documents(keys), strict=True)
    assert {key: found.value for key, found in documents if found is not None} == stored


def test_swap_many_skips_documents_with_stale_versions(store: Coordination, name: str) -> None:
    keys = [f"{name}/{number}" for number in range(1000)]
    assert store.load_documents(keys) == [None] * 1000
    assert store.load_documents([]) == []
    assert store.compare_and_swap_many([]) == []
    changes = [ConditionalWrite(key, ABSENT, key.encode()) for key in keys]
    versions = store.compare_and_swap_many(changes)
    assert len(set(versions) - {ABSENT}) == 1000
    assert store.compare_and_swap_many(changes) == [ABSENT] * 1000
    found = store.load_documents([*keys[::-1], name])
    assert found == [
        *[*(VersionedValue(key.encode(), it) for key, it in zip(keys, versions, strict=True))][::-1],
        None,
    ]
    meanwhile = store.compare_and_swap(keys[1], versions[1], b"by another")
    mixed = [
        ConditionalWrite(keys[0], versions[0], b"mine"),
        ConditionalWrite(keys[1], versions[1], b"mine"),
        ConditionalWrite(f"{name}/new", ABSENT, b"mine"),
        ConditionalWrite(f"{name}/gone", 17, b"mine"),
    ]
    first, second, third, fourth = store.compare_and_swap_many(mixed)
    assert first and third
    assert (second, fourth) == (ABSENT, ABSENT)
    held = store.load_documents([each.key for each in mixed])
    assert held == [
        VersionedValue(b"mine", first),
        VersionedValue(b"by another", meanwhile),
        VersionedValue(b"mine", third),
        None,
    ]


def test_swap_many_writes_nothing_under_an_ended_term(store: Coordination, name: str) -> None:
    term = store.acquire(name, "a", LONG)
    assert term is not None
    changes = [ConditionalWrite(f"{name}/{number}", ABSENT, b"") for number in range(3)]
    assert all(store.compare_and_swap_many(changes[:2], under=term))
    assert store.release(term)
    assert store.compare_and_swap_many(changes, under=term) == [ABSENT] * 3


def test_swap_many_applies_the_ttl_to_every_document(
    store: Coordination, name: str, eventually: Eventually
) -> None:
    keys = [f"{name}/{number}" for number in range(3)]
    assert all(store.compare_and_swap_many([ConditionalWrite(key, ABSENT, b"") for key in keys], SHORT))
    eventually(lambda: store.load_documents(keys) == [None] * 3, within=60)
    assert all(store.compare_and_swap_many([ConditionalWrite(key, ABSENT, b"again") for key in keys]))


def test_only_one_concurrent_swap_succeeds(url: str, name: str) -> None:
    with_version = open_coordination(url)
    assert with_version.compare_and_swap(name, ABSENT, b"start")
    read = with_version.load_document(name)
    assert read is not None
    got = _at_once(
        8, lambda store, who: store.compare_and_swap(name, read.version, f"by {who}".encode()), url
    )
    written = with_version.load_document(name)
    assert written is not None
    assert sorted(got) == [ABSENT] * 7 + [written.version]
    with_version.close()


def write_under(store: Coordination, key: str, version: int, value: bytes, term: LeaseTerm) -> int:
    return store.compare_and_swap_many([ConditionalWrite(key, version, value)], under=term)[0]


def test_only_the_lease_holder_can_write_under_its_term(store: Coordination, name: str) -> None:
    term = store.acquire(name, "a", LONG)
    assert term is not None
    assert write_under(store, name, ABSENT, b"one", term)
    read = store.load_document(name)
    assert read is not None
    assert not write_under(store, name, read.version, b"two", term._replace(number=term.number - 1))
    assert not write_under(store, name, read.version, b"two", term._replace(holder="b"))
    assert write_under(store, name, read.version, b"two", term)


def test_expired_term_cannot_write(store: Coordination, name: str, eventually: Eventually) -> None:
    old = store.acquire(name, "a", SHORT)
    eventually(lambda: store.current_lease(name) is None, within=60)
    assert not write_under(store, name, ABSENT, b"late", old)
    new = store.acquire(name, "b", LONG)
    assert not write_under(store, name, ABSENT, b"late", old)
    assert write_under(store, name, ABSENT, b"in time", new)


# Counters


def test_amounts_add_up_and_nothing_is_lost_between_threads(url: str, store: Coordination, name: str) -> None:
    assert store.add_to_counter(name, LONG, 0) == 0
    totals = _at_once(6, lambda opened, _who: [opened.add_to_counter(name, LONG) for _ in range(5)][-1], url)
    assert max(totals) == 30
    assert store.add_to_counter(name, LONG, 12) == 42
    assert store.add_to_counter(name, LONG, 0) == 42


def test_counts_expire_from_the_window(store: Coordination, name: str, eventually: Eventually) -> None:
    span = timedelta(milliseconds=200)
    assert store.add_to_counter(name, span, 5) == 5
    eventually(lambda: store.add_to_counter(name, span, 0) == 0, within=60)
    assert store.add_to_counter(name, span, 2) == 2


def test_the_window_slides(store: Coordination, name: str) -> None:
    # Counts last for at least nine tenths of the window. If a run overshoots that, repeat it with a longer window.
    for seconds in (0.5, 3, 9, 27):
        began, counts = time.monotonic(), []
        while time.monotonic() - began < 0.8 * seconds:
            counts.append(store.add_to_counter(f"{name}/{seconds}", timedelta(seconds=seconds)))
        if len(counts) > 1 and time.monotonic() - began < 0.9 * seconds:
            break
    assert counts == list(range(1, len(counts) + 1))


# Turns

NOW = timedelta()
#: one start an hour; whoever comes second waits through the whole test
HOURLY = RateSpec(timedelta(hours=1), NOW)


def close_to(wait: timedelta | None, said: timedelta) -> bool:
    """Say whether a wait is what was said less what the test has taken since, on a busy machine."""
    return wait is not None and said - timedelta(seconds=30) < wait <= said


def test_rate_admits_the_first_caller_and_reserves_slots_in_order(store: Coordination, name: str) -> None:
    assert store.request_rate_slot(name, "first", HOURLY) == NOW
    for place in (1, 2, 3):
        wait = store.request_rate_slot(name, f"waits-{place}", HOURLY)
        assert close_to(wait, timedelta(hours=place)), (place, wait)


def test_early_retry_keeps_its_reservation(store: Coordination, name: str) -> None:
    store.request_rate_slot(name, "first", HOURLY)
    first = store.request_rate_slot(name, "a", HOURLY)
    again = store.request_rate_slot(name, "a", HOURLY)
    assert again <= first
    assert close_to(store.request_rate_slot(name, "b", HOURLY), first + timedelta(hours=1))


def test_admitted_caller_needs_a_new_reservation(store: Coordination, name: str) -> None:
    assert store.request_rate_slot(name, "a", HOURLY) == NOW
    assert store.time_until_reservation(name, "a") is None
    assert close_to(store.request_rate_slot(name, "a", HOURLY), timedelta(hours=1))


def test_reading_a_reservation_does_not_change_it(store: Coordination, name: str) -> None:
    assert store.time_until_reservation(name, "a") is None
    assert store.request_rate_slot(name, "first", HOURLY) == NOW
    assert store.time_until_reservation(name, "a") is None
    store.request_rate_slot(name, "a", HOURLY)
    assert close_to(store.time_until_reservation(name, "a"), timedelta(hours=1))
    assert store.time_until_reservation(name, "first") is None


def test_caller_that_would_time_out_gets_no_reservation(store: Coordination, name: str) -> None:
    store.request_rate_slot(name, "first", HOURLY)
    assert close_to(store.request_rate_slot(name, "hasty", HOURLY, timedelta(minutes=5)), timedelta(hours=1))
    assert store.time_until_reservation(name, "hasty") is None
    assert close_to(
        store.request_rate_slot(name, "patient", HOURLY, timedelta(minutes=61)), timedelta(hours=1)
    )
    assert store.time_until_reservation(name, "patient") is not None


def test_rate_with_slack_allows_a_burst(store: Coordination, name: str) -> None:
    pace = RateSpec(timedelta(hours=1), timedelta(hours=3))
    waits = [store.request_rate_slot(name, str(who), pace) for who in range(5)]
    assert [wait == NOW for wait in waits] == [True] * 4 + [False]


def queued(store: Coordination, name: str, everybody: list[str], pace: RateSpec) -> tuple[RateSpec, str]:
    """Let all of them ask, and give the pace and the line where all but the first have to wait.

    A machine that is slower than the pace would let somebody start as he comes: then the pace is halved.
    """
    line = f"{name}/line"
    while not all([store.request_rate_slot(line, who, pace) for who in everybody][1:]):
        pace, line = pace._replace(interval=pace.interval * 2), f"{line}-"
    return pace, line


def test_due_reservation_is_admitted_and_consumed(
    store: Coordination, name: str, eventually: Eventually
) -> None:
    pace, line = queued(store, name, ["first", "a"], RateSpec(timedelta(milliseconds=150), NOW))
    eventually(lambda: store.request_rate_slot(line, "a", pace) == NOW, within=60)
    assert store.time_until_reservation(line, "a") is None


def test_overdue_reservations_still_respect_the_rate(
    store: Coordination, name: str, eventually: Eventually
) -> None:
    names = [str(who) for who in range(5)]
    pace, name = queued(store, name, names, RateSpec(timedelta(milliseconds=100), timedelta(milliseconds=20)))
    eventually(lambda: not any(store.time_until_reservation(name, who) for who in names), within=60)
    waiting = names[1:]
    #: when each who starts had asked, and when he was told: he has started in between
    started: list[tuple[float, float]] = []
    while waiting:
        for who in tuple(waiting):
            asked_at = time.monotonic()
            if store.request_rate_slot(name, who, pace) == NOW:
                started.append((asked_at, time.monotonic()))
                waiting.remove(who)
    for number, (asked_at, _) in enumerate(started):
        shortest = pace.interval * (len(started) - 1 - number) - pace.slack
        assert started[-1][1] - asked_at >= shortest.total_seconds()


@pytest.mark.full(except_for=["sqlite", "redis"])
def test_spare_reservation_goes_to_a_late_caller(
    store: Coordination, name: str, eventually: Eventually
) -> None:
    for who in range(51):
        store.request_rate_slot(name, str(who), HOURLY)
    assert close_to(store.request_rate_slot(name, "over the gap", HOURLY), timedelta(hours=52)), (
        "51 is left free"
    )
    everybody = [str(who) for who in range(54)]
    # A second slot becomes free after four intervals. If a run takes that long, repeat it at a lower rate.
    for interval_s in (0.3, 1, 3, 9):
        began = time.monotonic()
        pace, line = queued(
            store, f"{name}/{interval_s}", everybody, RateSpec(timedelta(seconds=interval_s), NOW)
        )
        eventually(lambda line=line: store.time_until_reservation(line, "3") == NOW, within=60)
        asked_at = time.monotonic()
        waits = [store.request_rate_slot(line, str(who), pace) for who in (1, 2)]
        end = store.time_until_reservation(line, "53")
        if time.monotonic() - began < 4 * pace.interval.total_seconds():
            break
    assert min(waits) == NOW
    assert end is not None
    # Each answer counts from when it was asked for: the last of the line's came later.
    since = timedelta(seconds=time.monotonic() - asked_at)
    assert max(waits) < end + since, "he goes before the last of the line"
    assert max(waits) > NOW


def test_changed_rate_ignores_the_old_backlog(store: Coordination, name: str) -> None:
    for who in range(5):
        store.request_rate_slot(name, str(who), HOURLY)
    quicker = RateSpec(timedelta(minutes=1), NOW)
    assert close_to(store.request_rate_slot(name, "new", quicker), timedelta(minutes=1))
    assert close_to(store.request_rate_slot(name, "newer", quicker), timedelta(minutes=2))


def test_concurrent_callers_get_distinct_reservations(url: str, name: str) -> None:
    waits = _at_once(
        6,
        lambda store, who: [store.request_rate_slot(name, f"{who}-{each}", HOURLY) for each in range(5)],
        url,
    )
    hours = sorted(wait / timedelta(hours=1) for each in waits for wait in each)
    assert hours[0] == 0
    assert all(later - sooner > 0.9 for sooner, later in pairwise(hours)), hours


# Trouble


@pytest.fixture(params=["redis", "postgres"])
def frozen_client(request: pytest.FixtureRequest) -> str:
    if request.param == "redis":
        return str(request.getfixturevalue("redis_server").database(7))
    return str(request.getfixturevalue("postgres_server").new_database())


@pytest.mark.slow
def test_client_frozen_in_a_transaction_does_not_block_others(frozen_client: str, name: str) -> None:
    """Not so on SQLite, where a frozen process keeps the lock of the file: docs/how-to/schedules.md."""
    code = (
        "import os, signal, sys\n"
        "from datetime import timedelta\n"
        "from celeriac.coordination import open_coordination\n"
        "store = open_coordination(sys.argv[1])\n"
        "store.acquire(sys.argv[2], 'frozen', timedelta(seconds=1))\n"
        "print('leads', flush=True)\n"
        "if hasattr(store, '_engine'):\n"
        "    from sqlalchemy import event\n"
        "    event.listen(store._engine, 'commit', lambda _: os.kill(os.getpid(), signal.SIGSTOP))\n"
        "    store.acquire(sys.argv[2], 'frozen', timedelta(seconds=1))\n"
        "else:\n"
        "    os.kill(os.getpid(), signal.SIGSTOP)\n"
    )
    child = subprocess.Popen(
        [sys.executable, "-c", code, frozen_client, name], stdout=subprocess.PIPE, text=True
    )
    assert child.stdout is not None
    assert child.stdout.readline() == "leads\n"
    store = open_coordination(frozen_client)
    try:
        eventually_taken(store, name)
    finally:
        child.kill()
        child.wait(60)
        store.close()


def eventually_taken(store: Coordination, name: str) -> None:
    deadline = time.monotonic() + 60
    while store.acquire(name, "other", LONG) is None:
        assert time.monotonic() < deadline, "the frozen client still holds it"


# Processes


def test_forked_child_and_parent_can_share_a_store(store: Coordination, url: str, name: str) -> None:
    term = store.acquire(name, "parent", LONG)
    assert term is not None
    context = get_context("fork")
    answers = context.Queue()

    def ask() -> None:
        answers.put(
            store.acquire(name, "child", LONG) is None
            and store.acquire(f"{name}/own", "child", LONG) is not None
        )

    child = context.Process(target=ask)
    child.start()
    for _ in range(20):
        assert store.renew(term, LONG)
    assert answers.get(timeout=60) is True
    child.join(60)
    assert not store.acquire(f"{name}/own", "parent", LONG)


def _at_once[Answer](count: int, ask: Callable[[Coordination, int], Answer], url: str) -> list[Answer]:
    """Ask from `count` threads, each with a store of its own, all at the same moment."""
    barrier = threading.Barrier(count)
    answers: list[Answer] = []

    def run(who: int) -> None:
        store = open_coordination(url)
        barrier.wait(60)
        answers.append(ask(store, who))
        store.close()

    threads = [threading.Thread(target=run, args=(who,)) for who in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert len(answers) == count, "a thread failed; its error is above"
    return answers
