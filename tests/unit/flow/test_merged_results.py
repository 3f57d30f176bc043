"""A call shares a task's id only if that task will run with the call's arguments, or with newer ones."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest
from kombu.exceptions import OperationalError

from applications.inline_shop import MakeShop, Shop
from celeriac import Debounce, NotSent, Policy, Unique, send_many
from celeriac.errors import CoordinationUnavailable
from celeriac.flow.merging.claim_store import UniquenessClaimStore
from celeriac.plan import Security, Sending, Spool
from celeriac.publish import retrying
from celeriac.publish.amqp import open_spool
from celeriac.publish.draining import drain_spool, make_stored_message_sender
from celeriac.security.encryption import new_key
from faults.failing import failing

pytestmark = pytest.mark.typical

STORE_DOWN = (
    UniquenessClaimStore,
    "store_newest_duplicate_message",
    CoordinationUnavailable("COORD-003", "the store is down"),
)
BROKER_DOWN = (retrying, "publish_batch", OperationalError("the broker is down"))
POLICIES = {
    "again": Policy(key="key", unique=Unique(on_conflict="again", key="key")),
    "replace": Policy(key="key", unique=Unique(on_conflict="replace", key="key")),
    "debounce": Policy(key="key", debounce=Debounce(quiet=timedelta(milliseconds=20), key="key")),
}


@pytest.fixture(autouse=True)
def no_retries_or_draining(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retrying.RetryingProducer, "_should_stop_retrying", lambda *_: True)
    monkeypatch.setattr("celeriac.publish.fallback._BYPASS_S", 0.0)
    monkeypatch.setattr("celeriac.publish.draining._POLL_INTERVAL_S", 3600.0)


def open_shop(make_shop: MakeShop, policy: str, **plan: Any) -> tuple[Shop, Any]:
    def echo(value: Any, key: str = "k") -> Any:
        return value

    shop = make_shop(tasks={"echo": POLICIES[policy]}, **plan)
    return shop, shop.task(echo)


def value_of(shop: Shop, result: Any) -> Any:
    shop.work(result.ready)
    return result.result


@contextmanager
def finishing_during_the_send(shop: Shop, result: Any) -> Iterator[None]:
    def admit_late(*args: Any) -> None:
        shop.work(result.ready)
        admit(*args)

    admit = shop.flow.admission.admit
    with patch.object(shop.flow.admission, "admit", admit_late):
        yield


@pytest.mark.parametrize("policy", POLICIES)
def test_a_call_that_was_spooled_instead_of_held_has_its_own_result(make_shop: MakeShop, policy: str) -> None:
    shop, echo = open_shop(make_shop, policy, sending=Sending(spool=Spool()))
    echo.delay(1)
    second = echo.delay(2)
    with failing(*STORE_DOWN), failing(*BROKER_DOWN):
        third = echo.delay(3)
    assert (value_of(shop, second), third.state) == (2, "PENDING")
    drain_spool(open_spool(shop.plan), make_stored_message_sender(shop.app))
    assert value_of(shop, third) == 3


@pytest.mark.parametrize("loses_reply", [False, True])
def test_a_later_call_does_not_share_the_id_of_one_that_ran_out_of_turn(
    make_shop: MakeShop, loses_reply: bool
) -> None:
    shop, echo = open_shop(make_shop, "again")
    echo.apply_async((1,), countdown=3600)
    with failing(*STORE_DOWN, loses_reply=loses_reply):
        second = echo.delay(2)
    assert value_of(shop, second) == 2
    assert echo.delay(3).state == "PENDING"


def test_a_call_that_its_claim_may_hold_is_not_reported_as_unsent(make_shop: MakeShop) -> None:
    _, echo = open_shop(make_shop, "again")
    echo.delay(1)
    with failing(*STORE_DOWN, loses_reply=True), failing(*BROKER_DOWN), pytest.raises(NotSent) as raised:
        echo.delay(2)
    assert not raised.value.sent_nothing


@pytest.mark.parametrize("policy", POLICIES)
def test_a_call_whose_task_runs_before_it_is_held_gets_another(make_shop: MakeShop, policy: str) -> None:
    shop, echo = open_shop(make_shop, policy)
    echo.delay(1)
    with finishing_during_the_send(shop, echo.delay(2)):
        third = echo.delay(3)
    assert value_of(shop, third) == 3


def test_encrypted_calls_of_one_send_move_to_another_task_together(make_shop: MakeShop) -> None:
    shop, echo = open_shop(make_shop, "replace", security=Security(keys=new_key(), encrypt=True))
    with finishing_during_the_send(shop, echo.delay([1])):
        results = send_many([echo.s([2]), echo.s([3])])
    assert [value_of(shop, result) for result in results] == [[3], [3]]


def test_a_message_that_was_presumed_lost_does_not_answer_for_its_replacement(
    make_shop: MakeShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("celeriac.flow.merging.claim_store._PUBLISH_GRACE_S", 0.0)
    shop, echo = open_shop(make_shop, "replace", sending=Sending(spool=Spool()))
    echo.delay(1)
    with (
        patch.object(shop.flow.unique.holders, "_may_be_lost", return_value=True),
        patch.object(UniquenessClaimStore, "confirm_published", side_effect=STORE_DOWN[2]),
        failing(*BROKER_DOWN),
    ):
        second = echo.delay(2)
    assert value_of(shop, second) == 2
