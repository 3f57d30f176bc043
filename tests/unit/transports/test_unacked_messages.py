"""A message stays unsettled until the broker has processed its acknowledgement."""

import threading

import pytest

from celeriac.errors import BrokerUnavailable, ResultsUnavailable
from celeriac.transports.unacked import AckingChannel, AcksBlockedByResults, UnackedMessageTracker
from support.waiting import eventually


class Channel(AckingChannel):
    """A channel whose broker takes its time."""

    def __init__(self) -> None:
        self.asked = threading.Event()
        self.answer = threading.Event()
        self.is_away = False
        self.removed: list[str] = []
        self.returned: list[str] = []
        self.results_are_away = False

    def held_message_for_tag(self, tag: str) -> str:
        return tag

    def remove_acked(self, acked: list[str]) -> int:
        self.asked.set()
        assert self.answer.wait(60)
        if self.is_away:
            raise BrokerUnavailable("BROKER-020", "away")
        self.removed += acked
        return len(acked)

    def is_in_delivery_loop(self) -> bool:
        return False

    def requeue_rejected(self, held: str) -> None:
        if self.is_away:
            raise BrokerUnavailable("BROKER-020", "away")
        self.returned.append(held)

    def flush_results_before_acks(self) -> None:
        if self.results_are_away:
            raise ResultsUnavailable("RESULT-020", "away")

    def wake(self) -> None: ...


def test_message_is_unsettled_while_its_ack_is_in_flight() -> None:
    channel = Channel()
    holding = UnackedMessageTracker(channel)
    holding.append("message", "1")
    writing = threading.Thread(target=holding.ack, args=("1",))
    writing.start()
    assert channel.asked.wait(60)
    assert holding.unsettled_messages == ["1"], "given back now, the task would run again"
    channel.answer.set()
    writing.join(60)
    assert (holding.unsettled_messages, channel.removed) == ([], ["1"])


def test_an_ack_that_could_not_be_written_is_held_once_and_written_later() -> None:
    channel = Channel()
    holding = UnackedMessageTracker(channel)
    channel.is_away = True
    channel.answer.set()
    for tag in ("1", "2"):
        holding.append("message", tag)
        holding.ack(tag)
    assert holding.unsettled_messages == ["1", "2"]
    channel.is_away = False
    holding.write_acks()
    assert eventually(lambda: (holding.unsettled_messages, channel.removed) == ([], ["1", "2"]))


def test_failed_requeue_is_retried() -> None:
    channel = Channel()
    holding = UnackedMessageTracker(channel)
    channel.is_away = True
    holding.append("message", "1")
    holding.reject("1", requeue=True)
    assert holding.unsettled_messages == ["1"]
    channel.is_away = False
    holding.write_acks()
    assert (holding.unsettled_messages, channel.returned) == ([], ["1"])


def test_message_is_unsettled_while_its_requeue_is_in_flight(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    channel = Channel()
    holding = UnackedMessageTracker(channel)
    seen: list[list[str]] = []
    monkeypatch.setattr(channel, "requeue_rejected", lambda held: seen.append(holding.unsettled_messages))
    holding.append("message", "1")
    holding.reject("1", requeue=True)
    assert seen == [["1"]], "delivered again now, the task would run twice"
    assert holding.unsettled_messages == []


def test_nothing_is_fetched_nor_acked_while_results_cannot_be_stored() -> None:
    channel = Channel()
    channel.answer.set()
    channel.results_are_away = True
    holding = UnackedMessageTracker(channel)
    holding.append("message", "1")
    holding.ack("1")
    with pytest.raises(AcksBlockedByResults):
        holding.take_buffered_acks()
    assert (holding.unsettled_messages, channel.removed) == (["1"], [])
    channel.results_are_away = False
    holding.write_acks()
    assert (holding.unsettled_messages, channel.removed) == ([], ["1"])
