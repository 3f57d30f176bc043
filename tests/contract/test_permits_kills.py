"""No limit is broken by many processes that are killed at random, on each coordination store."""

import multiprocessing
import random
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import pytest

from celeriac.coordination import open_coordination
from celeriac.coordination.permits import ConcurrencyPermitRequest, ParkTaskRequest, PermitStore
from celeriac.errors import CoordinationUnavailable
from support.locks import Locked

PROCESSES = 8
LIMITS = 10
MOST = 3
#: longer than any process is kept from running, but for those that are dead; and where many die, with their permits
LEASE, SHORT_LEASE = timedelta(seconds=30), timedelta(seconds=6)


def work(url: str, folder: Path, seed: int, lease: timedelta) -> None:
    """Take and leave permits for ever. Whoever has one also locks one of as many files as there are permits."""
    random.seed(seed)
    permits = open_coordination(url).permits
    # Written now and then: what a killed process has not written yet is not counted.
    with (folder / f"done-{uuid4()}").open("ab", buffering=0) as done:
        while True:
            for _ in range(3):
                # A file that eight processes write to is not always to be had in time.
                with suppress(CoordinationUnavailable):
                    take_one(permits, folder, lease)
            done.write(b"." * 9)


def take_one(permits: PermitStore, folder: Path, lease: timedelta) -> None:
    """Offer a task, and run those whose turn it is."""
    number = random.randrange(LIMITS)
    limit, who = f"kills/{number}", str(uuid4())
    applicant = ConcurrencyPermitRequest(limit, MOST, who, time.time_ns() // 1000)
    tickets = [who]
    if permits.reserve_permits([applicant], LEASE) == [False]:
        tickets = [
            it.ticket for it in permits.park_tasks([ParkTaskRequest(applicant, limit, who.encode())]).handoffs
        ]
    for ticket in tickets:
        if permit := permits.acquire(
            ConcurrencyPermitRequest(limit, MOST, ticket, 0), str(uuid4()), lease
        ).permit:
            with Locked(folder, str(number), MOST):
                pass
            permits.release(permit)


def hold_and_kill(url: str, folder: Path, operations: int, lease: timedelta) -> int:
    """Run the processes, killing one again and again, until so many operations are done; return the kills, some."""
    context = multiprocessing.get_context("fork")
    seeds = iter(range(10**6))

    def start() -> multiprocessing.Process:
        process = context.Process(target=work, args=(url, folder, next(seeds), lease), daemon=True)
        process.start()
        return process

    # What the processes import is there when they are forked.
    open_coordination(url).permits.groups_with_parked_tasks()
    workers = [start() for _ in range(PROCESSES)]
    random.seed(1)
    kills = 0
    try:
        while kills < 3 or sum(path.stat().st_size for path in folder.glob("done-*")) < operations:
            assert not (folder / "broken").exists(), (folder / "broken").read_text()
            time.sleep(random.uniform(0.1, 1.0))
            victim = random.randrange(PROCESSES)
            workers[victim].kill()
            workers[victim].join()
            workers[victim] = start()
            kills += 1
    finally:
        for each in workers:
            each.kill()
            each.join()
    assert not (folder / "broken").exists(), (folder / "broken").read_text()
    return kills


@pytest.mark.full(except_for=["redis", "postgres"])
@pytest.mark.slow
def test_no_limit_is_broken_by_a_few_kills(coordination_url: str, tmp_path: Path) -> None:
    hold_and_kill(coordination_url, tmp_path, 200, LEASE)


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_no_limit_is_broken_by_many_kills(coordination_url: str, tmp_path: Path) -> None:
    began = time.monotonic()
    kills = hold_and_kill(coordination_url, tmp_path, 100_000, SHORT_LEASE)
    print(f"100,000 operations, {kills} kills, {time.monotonic() - began:.0f} s")
