"""A late copy of a resumable task's earlier message cannot take the journal from the current run."""

import pytest
from msgspec.structs import replace

from applications.inline_shop import MakeShop
from celeriac.message import TaskMessage, wire
from celeriac.steps.journals.documents import JournalStore
from celeriac.steps.journals.ownership import DeliveredCall, take_over


def delivery(
    journal: str | None, retries: int = 0, suspensions: int = 0, deferrals: int = 0
) -> DeliveredCall:
    message = TaskMessage(headers={"task": "a", "id": "order", "retries": retries})
    message.deferrals = deferrals
    if journal is not None:
        message.resume = wire.Resume(journal, suspensions, "")
    return DeliveredCall(message, "arguments")


@pytest.mark.parametrize("counter", ["retries", "suspensions", "deferrals"])
def test_earlier_message_does_not_take_over_the_journal(make_shop: MakeShop, counter: str) -> None:
    store = JournalStore(make_shop().flow.context)
    journal = take_over(store, delivery(None), "first").slot.head.id
    assert take_over(store, delivery(journal, **{counter: 2}), "current").verdict == "run"
    assert take_over(store, delivery(journal, **{counter: 1}), "late").verdict == "outdated"
    assert [slot.head.owner for slot in store.slots("order") if slot.head] == ["current"]


def placed(place: int, sent: float, *, is_redelivered: bool = False, **counters: int) -> DeliveredCall:
    call = delivery(None, **counters)
    call.message.place, call.message.sent = place, sent
    if not call.message.deferrals:
        call.message.deferrals = None
    return call._replace(is_redelivered=is_redelivered)


@pytest.mark.parametrize(
    ("first", "later", "verdict"),
    [
        pytest.param(placed(100, 1.0), placed(100, 2.0, deferrals=1), "replay", id="deferred copy"),
        pytest.param(
            placed(100, 2.0, deferrals=1), placed(100, 1.0, is_redelivered=True), "outdated", id="original"
        ),
        pytest.param(placed(100, 1.0), placed(200, 2.0, deferrals=1), "run", id="new call"),
        pytest.param(placed(100, 1.0), placed(100, 2.0, retries=1, deferrals=1), "run", id="early retry"),
        pytest.param(placed(100, 1.0, deferrals=1), placed(100, 2.0, deferrals=1), "run", id="own request"),
    ],
)
def test_finished_journal_is_found_only_by_a_copy_of_its_call(
    make_shop: MakeShop, first: DeliveredCall, later: DeliveredCall, verdict: str
) -> None:
    store = JournalStore(make_shop().flow.context)
    slot = take_over(store, first, "first").slot
    store.write(slot, replace(slot.head, state="finished"))
    assert take_over(store, later, "later").verdict == verdict
