"""The socket between a parent and its slots gives each message to one slot, and always knows which."""

import os
import signal
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac.executors.processes.task_socket import REPORT_SIZE, Claims, Report, TaskSocket


@pytest.fixture
def shared() -> Iterator[TaskSocket]:
    made = TaskSocket()
    with made.parent_end, made.slot_end:
        yield made


@pytest.fixture
def claims() -> Iterator[Claims]:
    with closing(Claims()) as made:
        yield made


@pytest.mark.parametrize("size", [1, 65_535, 65_536, 65_537, 5_000_000])
def test_message_of_any_size_arrives_whole(shared, claims, size):
    content = os.urandom(size)
    assert shared.offer(7, content)
    assert shared.oldest_offer() == 7
    assert shared.take(claims) == (7, content)
    assert shared.take(claims) is None
    assert shared.oldest_offer() is None


def test_full_socket_refuses_offers_and_keeps_the_others_in_order(shared, claims):
    accepted = next(number for number in range(1, 100_000) if not shared.offer(number, b"x" * 2000)) - 1
    assert shared.take(claims) == (1, b"x" * 2000)
    assert shared.withdraw_offers() == list(range(2, accepted + 1))
    assert shared.take(claims) is None


def test_parent_knows_the_messages_of_a_killed_slot(shared, claims):
    for number in range(1, 6):
        shared.offer(number, b"x" * 30_000 * number)
    if not (pid := os.fork()):
        try:
            shared.take(claims), shared.take(claims)
            shared.report(Report(1, acked=[1]))
            claims.release([1])
            shared.take(claims)
            # It dies before it has seen the fourth message.
            claims.keep = lambda: os.kill(os.getpid(), signal.SIGKILL)
            shared.take(claims)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL
    assert list(shared.read_reports()) == [Report(1, acked=[1])]
    assert sorted(claims.take_all()) == [2, 3, 4]
    assert claims.take_all() == {}
    assert shared.withdraw_offers() == [5]


def test_largest_report_fits_into_a_datagram(shared):
    report = Report(1, acked=list(range(2**62, 2**62 + REPORT_SIZE)), busy_s=0.5)
    shared.report(report)
    assert list(shared.read_reports()) == [report]
