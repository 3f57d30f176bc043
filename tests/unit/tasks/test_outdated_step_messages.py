"""A late copy of a resumable task's earlier message cannot take the journal from the current run."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from celeriac.message import TaskMessage, wire
from celeriac.steps.claiming import DeliveredCall, claim
from celeriac.steps.journal import JournalStore
from servers.inline_shop import MakeShop


def delivery(
    journal: str | None, retries: int = 0, suspensions: int = 0, deferrals: int = 0
) -> DeliveredCall:
    message = TaskMessage(headers={"task": "a", "id": "order", "retries": retries})
    message.deferrals = deferrals
    if journal is not None:
        message.resume = wire.Resume(journal, suspensions, "")
    return DeliveredCall(message, "arguments")


@pytest.mark.parametrize("counter", ["retries", "suspensions", "deferrals"])
def test_earlier_message_does_not_claim_the_journal(make_shop: MakeShop, counter: str) -> None:
    store = JournalStore(make_shop().flow.context)
    journal = claim(store, delivery(None), "first").slot.head.id
    assert claim(store, delivery(journal, **{counter: 2}), "current").verdict == "run"
    assert claim(store, delivery(journal, **{counter: 1}), "late").verdict == "outdated"
    assert [slot.head.owner for slot in store.slots("order") if slot.head] == ["current"]


@pytest.mark.parametrize(("place", "verdict"), [(100, "replay"), (200, "run")])
def test_deferred_message_continues_a_finished_journal_only_if_it_is_the_same_call(
    make_shop: MakeShop, place: int, verdict: str
) -> None:
    store = JournalStore(make_shop().flow.context)
    first, later = delivery(None), delivery(None, deferrals=1)
    first.message.place, later.message.place = 100, place
    slot = claim(store, first, "first").slot
    store.write(slot, replace(slot.head, state="finished"))
    assert claim(store, later, "later").verdict == verdict
