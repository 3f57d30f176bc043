"""What the main process takes over from a dead slot never has a result without the follow-up that precedes it."""

from contextlib import closing

import pytest

from celeriac.backends.buffer import PendingResultWrite, UnwrittenResult
from celeriac.backends.order import TaskAttempt
from celeriac.executors.processes.deferred_writes import SlotJournal
from celeriac.transports.deferred import DeferredFollowUps, UnsentFollowUp


@pytest.mark.parametrize("missing", [bytes(300_000), memoryview(b"step")], ids=["large", "buffer"])
def test_journal_keeps_nothing_after_an_entry_that_it_could_not_keep(missing):
    with closing(SlotJournal()) as journal:
        for entry in ("first result", missing, "second result"):
            journal.add(entry)
        assert not journal.is_complete
        assert journal.take_writes() == ["first result"]


def test_result_is_taken_over_with_all_its_fields_and_types():
    outcome = PendingResultWrite("id", "SUCCESS", b"{}", TaskAttempt("line", 1, 2, 3), 60.0)
    entry = UnwrittenResult("store", outcome)
    with closing(SlotJournal()) as journal:
        journal.add(entry)
        assert repr(journal.take_writes()) == repr([entry])


def test_adopted_follow_ups_of_alternating_connections_are_all_stored_once():
    stored = {}

    def send(batch, attempt):
        # The server ignores a batch whose receipt it has.
        stored.setdefault((attempt.sender, attempt.number), batch)

    entries = [
        UnsentFollowUp("broker", sender, number, message)
        for sender, number, message in [("a", 1, "z"), ("b", 1, "y"), ("a", 1, "x"), ("a", 2, "w")]
    ]
    store = DeferredFollowUps(send, "broker").adopt(entries)
    store()
    store()
    assert stored == {("a", 1): ["z", "x"], ("b", 1): ["y"], ("a", 2): ["w"]}
