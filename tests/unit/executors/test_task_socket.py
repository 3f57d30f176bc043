"""The socket between a parent and its slots gives each message to one slot, and always knows which."""

import os
import signal
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac.executors.processes.task_socket import REPORT_SIZE, Report, TakenOffers, TaskSocket


@pytest.fixture
def shared() -> Iterator[TaskSocket]:
    made = TaskSocket()
    with made.parent_end, made.slot_end:
        yield made


@pytest.fixture
def taken() -> Iterator[TakenOffers]:
    with closing(TakenOffers()) as made:
        yield made


@pytest.mark.parametrize("size", [1, 65_535, 65_536, 65_537, 5_000_000])
def test_message_of_any_size_arrives_whole(shared, taken, size):
    content = os.urandom(size)
    assert shared.offer(7, content)
    assert shared.oldest_offer() == 7
    assert shared.take(taken) == (7, content)
    assert shared.take(taken) is None
    assert shared.oldest_offer() is None


def test_full_socket_refuses_offers_and_keeps_the_others_in_order(shared, taken):
    accepted = next(number for number in range(1, 100_000) if not shared.offer(number, b"x" * 2000)) - 1
    assert shared.take(taken) == (1, b"x" * 2000)
    assert shared.withdraw_offers() == list(range(2, accepted + 1))
    assert shared.take(taken) is None


def test_parent_knows_the_messages_of_a_killed_slot(shared, taken):
    for number in range(1, 6):
        shared.offer(number, b"x" * 30_000 * number)
    if not (pid := os.fork()):
        try:
            shared.take(taken), shared.take(taken)
            shared.report(Report(1, acked=[1]))
            taken.release([1])
            shared.take(taken)
            # It dies before it has seen the fourth message.
            taken.keep = lambda: os.kill(os.getpid(), signal.SIGKILL)
            shared.take(taken)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL
    assert list(shared.read_reports()) == [Report(1, acked=[1])]
    assert sorted(taken.take_all()) == [2, 3, 4]
    assert taken.take_all() == {}
    assert shared.withdraw_offers() == [5]


def test_largest_report_fits_into_a_datagram(shared):
    report = Report(1, acked=list(range(2**62, 2**62 + REPORT_SIZE)), busy_s=0.5)
    shared.report(report)
    assert list(shared.read_reports()) == [report]
