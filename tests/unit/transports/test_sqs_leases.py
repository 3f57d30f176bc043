"""SQS visibility leases, tested against a fake client."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from botocore.exceptions import ClientError, EndpointConnectionError

from celeriac.transports.sqs.envelope import (
    seconds_until_due,
    sqs_delay_for_eta,
    visibility_timeout_until_due,
)
from celeriac.transports.sqs.leases import VisibilityTimeoutRenewer
from support.waiting import eventually

JOBS, MAIL = "http://sqs/1/jobs", "http://sqs/1/mail"
AWAY = EndpointConnectionError(endpoint_url="http://sqs")


class Client:
    """Notes its calls; raises `trouble` if it is set, and says of handles in `gone` that they are."""

    def __init__(self) -> None:
        self.renewed: list[tuple[str, list[str]]] = []
        self.deleted: list[str] = []
        self.shown: list[tuple[str, int]] = []
        self.gone: set[str] = set()
        self.trouble: Exception | None = None
        self.tries = 0

    def change_message_visibility_batch(self, *, QueueUrl: str, Entries: list[Any]) -> Any:
        self._fail()
        self.renewed.append((QueueUrl, [it["ReceiptHandle"] for it in Entries]))
        failed = [{"Id": it["Id"], "Code": "Gone"} for it in Entries if it["ReceiptHandle"] in self.gone]
        return {"Failed": failed}

    def change_message_visibility(self, *, QueueUrl: str, ReceiptHandle: str, VisibilityTimeout: int) -> None:
        self._fail()
        self.shown.append((ReceiptHandle, VisibilityTimeout))

    def delete_message(self, *, QueueUrl: str, ReceiptHandle: str) -> None:
        self._fail()
        self.deleted.append(ReceiptHandle)

    def _fail(self) -> None:
        self.tries += 1
        if self.trouble is not None:
            raise self.trouble


@pytest.fixture
def client() -> Client:
    return Client()


MakeLeases = Callable[..., VisibilityTimeoutRenewer]


@pytest.fixture
def leases(client: Client) -> Iterator[MakeLeases]:
    """Create `Leases` whose renewal thread ends with the test."""
    with ExitStack() as opened:

        def make(limit: int = 0, lease_s: int = 600) -> VisibilityTimeoutRenewer:
            return opened.enter_context(
                closing(VisibilityTimeoutRenewer(lambda url: client, lambda: limit, lease_s))
            )

        yield make


def test_capacity_is_the_limit_minus_held_and_reserved_messages(client: Client, leases: MakeLeases) -> None:
    held = leases(limit=4)
    held.start_renewing(JOBS, ["a"])
    assert held.free_prefetch_capacity() == 3
    assert held.reserve_capacity(0) == 3
    assert (held.free_prefetch_capacity(), held.reserve_capacity(0)) == (0, 0)
    held.release_capacity(3)
    held.delete_message(JOBS, "a")
    assert held.free_prefetch_capacity() == 4


def test_sqs_gives_ten_at_most_however_many_may_be_held(client: Client, leases: MakeLeases) -> None:
    assert leases(limit=0).free_prefetch_capacity() == leases(limit=50).free_prefetch_capacity() == 10


def test_settling_a_message_wakes_a_waiting_receiver(client: Client, leases: MakeLeases) -> None:
    held = leases(limit=1)
    held.start_renewing(JOBS, ["a"])
    reserved: list[int] = []
    waiting = threading.Thread(target=lambda: reserved.append(held.reserve_capacity(60)))
    waiting.start()
    held.delete_message(JOBS, "a")
    waiting.join(60)
    assert reserved == [1]


def test_leases_are_renewed_ten_at_a_time_and_each_queue_by_itself(
    client: Client, leases: MakeLeases
) -> None:
    held = leases()
    held.start_renewing(JOBS, [f"j{number}" for number in range(12)])
    held.start_renewing(MAIL, ["m"])
    held.renew()
    assert sorted(len(handles) for _, handles in client.renewed) == [1, 2, 10]
    assert {url for url, handles in client.renewed if "m" in handles} == {MAIL}


def test_released_message_is_not_hidden_again(client: Client, leases: MakeLeases) -> None:
    held = leases()
    held.start_renewing(JOBS, ["a", "b"])
    held.make_visible_after_delay(JOBS, "a", 0)
    held.renew()
    assert (client.shown, client.renewed) == ([("a", 0)], [(JOBS, ["b"])])


def test_an_ack_that_sqs_did_not_take_stays_hidden_and_is_tried_again(
    client: Client, leases: MakeLeases
) -> None:
    held = leases(limit=1)
    held.start_renewing(JOBS, ["a"])
    client.trouble = AWAY
    held.delete_message(JOBS, "a")
    assert held.free_prefetch_capacity() == 1
    client.trouble = None
    held.renew()
    assert client.renewed == [(JOBS, ["a"])]
    held.close()
    assert client.deleted == ["a"]


def test_permanently_rejected_ack_is_dropped(client: Client, leases: MakeLeases) -> None:
    held = leases()
    client.trouble = ClientError({"Error": {"Code": "ReceiptHandleIsInvalid"}}, "DeleteMessage")
    held.delete_message(JOBS, "a")
    held.close()
    client.trouble = None
    held.renew()
    assert client.renewed == client.deleted == []


def test_renewal_continues_after_an_outage_or_a_lost_message(
    client: Client, leases: MakeLeases, caplog: pytest.LogCaptureFixture
) -> None:
    held = leases()
    held.start_renewing(JOBS, ["a", "b"])
    client.trouble = AWAY
    held.renew()
    client.trouble, client.gone = None, {"a"}
    held.renew()
    assert client.renewed == [(JOBS, ["a", "b"])]
    assert "the leases of 2 messages of queue jobs were not renewed" in caplog.text
    assert "the leases of 1 messages of queue jobs were not renewed" in caplog.text


@pytest.mark.parametrize(
    ("due_in", "delay", "hiding"),
    [
        (-5, None, None),
        (0.5, None, None),
        (10.5, 10, None),
        (100.5, 100, 100),
        (5000.5, 900, 5000),
        (90_000, 900, 43_140),
    ],
)
def test_a_task_waits_at_sqs_for_as_long_as_sqs_can(
    due_in: float, delay: int | None, hiding: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime.now(UTC)
    monkeypatch.setattr("celeriac.transports.sqs.envelope.time", SimpleNamespace(time=now.timestamp))
    headers = {"eta": (now + timedelta(seconds=due_in)).isoformat()}
    assert sqs_delay_for_eta(headers) == delay
    assert visibility_timeout_until_due(seconds_until_due(headers)) == hiding


@pytest.mark.parametrize("eta", [None, "", "soon", 5, [], "2026-13-01"])
def test_a_time_that_cannot_be_read_delays_nothing(eta: object) -> None:
    assert (sqs_delay_for_eta({"eta": eta}), seconds_until_due({"eta": eta})) == (None, 0)


def test_renewal_thread_survives_an_unexpected_error(client: Client, leases: MakeLeases) -> None:
    held = leases(lease_s=1)
    client.trouble = RuntimeError("a client that went wrong")
    held.start_renewing(JOBS, ["a"])
    eventually(lambda: client.tries >= 2)
    client.trouble = None
    eventually(lambda: client.renewed)
    held.close()
