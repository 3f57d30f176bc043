"""The thread that receives a queue's messages, against a queue that answers as it is told."""

import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from celeriac.transports.sqs import receiving
from celeriac.transports.sqs.leases import VisibilityTimeoutRenewer
from celeriac.transports.sqs.receiving import QueuePollingThread
from support.waiting import eventually

URL = "http://sqs/1/jobs"


class Queue:
    """Gives what it is told to, raises what it is told to; notes what it was asked, and what was given back."""

    def __init__(self) -> None:
        self.answers: list[Any] = []
        self.asked: list[tuple[int, int]] = []
        self.taken: list[str] = []
        self.given_back: list[str] = []
        self._stopped = threading.Event()

    def receive(self, url: str, count: int, wait_s: int) -> list[dict[str, Any]]:
        self.asked.append((count, wait_s))
        if not self.answers:
            self._stopped.wait(0.01)
            return []
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return [{"ReceiptHandle": handle} for handle in answer]

    def give_back(self, url: str, message: dict[str, Any]) -> None:
        self.given_back.append(message["ReceiptHandle"])

    def take(self, url: str, message: dict[str, Any]) -> None:
        self.taken.append(message["ReceiptHandle"])


@pytest.fixture
def queue() -> Queue:
    return Queue()


@pytest.fixture
def leases(queue: Queue) -> VisibilityTimeoutRenewer:
    return VisibilityTimeoutRenewer(lambda url: queue, lambda: 2, 600)


@pytest.fixture
def receiver(queue: Queue, leases: VisibilityTimeoutRenewer) -> Iterator[Any]:
    made: list[QueuePollingThread] = []

    def start(wait_s: int = 1, may_exceed_limit: bool = False, **options: Any) -> QueuePollingThread:
        made.append(
            QueuePollingThread(
                "jobs",
                url=lambda: URL,
                receive=queue.receive,
                take=queue.take,
                give_back=queue.give_back,
                may_exceed_limit=lambda url: may_exceed_limit,
                leases=leases,
                wait_s=wait_s,
                **options,
            )
        )
        return made[-1]

    yield start
    for each in made:
        each.stop()
        each.join()
    leases.close()


def test_receiver_long_polls_an_empty_queue_and_polls_immediately_under_load(
    queue: Queue, leases: VisibilityTimeoutRenewer, receiver: Any
) -> None:
    queue.answers = [[], ["a"], ["b"]]
    receiver()
    eventually(lambda: queue.taken == ["a", "b"])
    assert queue.asked[:3] == [(2, 0), (2, 1), (1, 0)]


def test_receiver_does_not_poll_without_capacity(
    queue: Queue, leases: VisibilityTimeoutRenewer, receiver: Any
) -> None:
    leases.start_renewing(URL, ["x", "y"])
    queue.answers = [["a"]]
    receiver()
    leases.stop_renewing("x")
    eventually(lambda: queue.taken == ["a"])
    assert queue.asked[0][0] == 1


@pytest.mark.parametrize(("may_exceed", "expected"), [(False, (["a"], ["b"])), (True, (["a", "b"], []))])
def test_messages_beyond_the_capacity_are_requeued_unless_the_queue_must_keep_them(
    queue: Queue, leases: VisibilityTimeoutRenewer, receiver: Any, may_exceed: bool, expected: Any
) -> None:
    def fill(url: str, count: int, wait_s: int) -> list[dict[str, Any]]:
        # Another queue's messages came while this one was waited for.
        if not queue.taken and not queue.given_back:
            leases.start_renewing(URL, ["x"])
            return [{"ReceiptHandle": "a"}, {"ReceiptHandle": "b"}]
        return original(url, count, wait_s)

    original, queue.receive = queue.receive, fill  # type: ignore[method-assign]
    receiver(may_exceed_limit=may_exceed)
    eventually(lambda: (queue.taken, queue.given_back) == expected)


def test_receiver_without_long_polling_pauses_after_an_empty_poll(queue: Queue, receiver: Any) -> None:
    made = receiver(wait_s=0, idle_pause_s=600)
    eventually(lambda: made.problem is None)
    time.sleep(0.2)
    assert queue.asked == [(2, 0)]


def test_unanswered_poll_counts_as_an_outage(
    queue: Queue, receiver: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receiving, "_OVERDUE_S", 0.1)
    may_answer = threading.Event()
    original, queue.receive = queue.receive, lambda *asked: may_answer.wait(60) and original(*asked)  # type: ignore[method-assign]
    made = receiver()
    assert made.problem is not None
    eventually(lambda: (made.problem, made.reaches_server) == ("SQS does not respond", False))
    may_answer.set()
    eventually(lambda: (made.problem, made.reaches_server) == (None, True))


def test_full_worker_is_ready_without_having_polled(
    queue: Queue, leases: VisibilityTimeoutRenewer, receiver: Any
) -> None:
    leases.start_renewing(URL, ["x", "y"])
    made = receiver()
    eventually(lambda: made.problem is None)
    assert queue.asked == []


def test_receiver_continues_after_any_error(
    queue: Queue, receiver: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "celeriac.broker")
    queue.answers = [RuntimeError("nobody foresaw it"), ["a"]]
    receiver()
    eventually(lambda: queue.taken == ["a"])
    assert "cannot read queue jobs" in caplog.text
    eventually(lambda: "reading queue jobs again" in caplog.text)


def test_unacceptable_message_is_left_at_sqs_and_the_next_is_accepted(
    queue: Queue, leases: VisibilityTimeoutRenewer, receiver: Any
) -> None:
    def take(url: str, message: dict[str, Any]) -> None:
        if message["ReceiptHandle"] == "bad":
            raise RuntimeError("its letter cannot be written")
        original(url, message)

    original, queue.take = queue.take, take  # type: ignore[method-assign]
    queue.answers = [["bad", "good"]]
    receiver()
    eventually(lambda: queue.taken == ["good"])
    eventually(lambda: leases.free_prefetch_capacity() == 1)


def test_messages_in_flight_at_stop_are_requeued(queue: Queue, receiver: Any) -> None:
    is_asked, may_answer = threading.Event(), threading.Event()

    def late(url: str, count: int, wait_s: int) -> list[dict[str, Any]]:
        is_asked.set()
        may_answer.wait(60)
        return [{"ReceiptHandle": "late"}]

    queue.receive = late  # type: ignore[method-assign]
    made = receiver()
    is_asked.wait(60)
    made.stop()
    may_answer.set()
    made.join()
    assert (queue.taken, queue.given_back) == ([], ["late"])
