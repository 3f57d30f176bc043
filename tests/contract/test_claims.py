"""Claims for unique and debounced tasks, on each coordination store's real server."""

import threading
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from celeriac.coordination import Coordination
from celeriac.flow.merging.claim_store import UniquenessClaimStore
from celeriac.flow.merging.claims import (
    DuplicateCallDecision,
    DuplicateCallRule,
    PublishedMessageInfo,
)
from celeriac.flow.merging.transitions import HolderChecks, NewUniqueCall
from celeriac.system.clock import Clock

pytestmark = [pytest.mark.typical, pytest.mark.full(on=["cluster", "postgres"])]

JOIN, DROP, REPLACE, AGAIN = (DuplicateCallRule(each) for each in ("join", "drop", "replace", "again"))


class Time:
    """A clock that tests set."""

    now = 1_000_000.0

    @property
    def clock(self) -> Clock:
        return Clock(wall=lambda: self.now)


class Tasks:
    """Equal tasks at a broker that is a list, of messages (id, edition, arguments)."""

    def __init__(self, claims: UniquenessClaimStore, rule: DuplicateCallRule) -> None:
        self.claims, self.rule, self.name = claims, rule, f"shop/{uuid4()}"
        self.broker: list[tuple[str, int, Any]] = []
        self.ran: list[tuple[str, Any]] = []
        self.running: str | None = None
        self.ended: set[str] = set()
        self.is_silent = False

    def ask(self, task_id: str, timeout_s: float = 30.0, **call: Any) -> DuplicateCallDecision:
        checks = HolderChecks(lambda claim: claim.task_id in self.ended, lambda _: self.is_silent)
        return self.claims.request_claim(
            self.name, self.rule, NewUniqueCall(task_id, **call), checks, timeout_s
        )

    def call(self, arguments: Any, task_id: str = "", **call: Any) -> str:
        """Call the task as senders do, and return the id whose result the caller has."""
        action, who, edition, *_ = self.ask(task_id or uuid4().hex, **call)
        if action == "recover":
            self.take(self.claims.end_claim(self.name, self.rule, who, "failed"))
            self.is_silent = False
            return self.call(arguments, task_id, **call)
        if action == "hold":
            text = f"{who} %d {arguments}"
            stored = self.claims.store_newest_duplicate_message(
                self.name, self.rule, who, lambda number: (text % number).encode()
            )
            self.take(stored.to_send)
        if action == "send":
            self.arrive(who, edition, arguments)
        return who if action != "drop" else ""

    def arrive(self, who: str, edition: int, arguments: Any) -> None:
        self.broker.append((who, edition, arguments))
        self.claims.confirm_published(self.name, PublishedMessageInfo(who, edition, "default", 0.0))

    def take(self, held: bytes) -> None:
        if held:
            who, edition, arguments = held.decode().split()
            self.arrive(who, int(edition), int(arguments))

    def begin(self) -> bool:
        """Deliver the next message; return whether it runs."""
        who, edition, arguments = self.broker.pop(0)
        turn = self.claims.decide_whether_message_runs(self.name, self.rule, who, edition)
        self.take(turn.to_send)
        if turn.runs:
            self.running = who
            self.ran.append((who, arguments))
        return turn.runs

    def end(self, how: Any = "succeeded") -> None:
        who, self.running = self.running, None
        assert who is not None
        self.take(self.claims.end_claim(self.name, self.rule, who, how))

    def finish(self) -> None:
        """Run all there is."""
        if self.running:
            self.end()
        while self.broker:
            if self.begin():
                self.end()


@pytest.fixture
def time() -> Time:
    return Time()


@pytest.fixture
def tasks(coordination: Coordination, time: Time) -> Callable[[DuplicateCallRule], Tasks]:
    return lambda rule: Tasks(UniquenessClaimStore(lambda: coordination, time.clock), rule)


def test_duplicate_calls_join_the_task_until_it_ends(tasks: Callable[[DuplicateCallRule], Tasks]) -> None:
    one = tasks(JOIN)
    first = one.call(1)
    assert one.call(2) == first
    assert one.begin()
    assert one.call(3) == first
    one.end()
    assert one.call(4) != first
    one.finish()
    assert [arguments for _, arguments in one.ran] == [1, 4]


def test_duplicate_call_is_dropped(tasks: Callable[[DuplicateCallRule], Tasks]) -> None:
    one = tasks(DROP)
    assert one.call(1)
    assert not one.call(2)
    one.finish()
    assert one.call(3)


def test_a_waiting_task_takes_the_newest_arguments(tasks: Callable[[DuplicateCallRule], Tasks]) -> None:
    one = tasks(REPLACE)
    first = one.call(1)
    assert {one.call(2), one.call(3)} == {first}
    one.finish()
    assert one.ran == [(first, 3)]


def test_a_task_that_has_begun_runs_again_with_the_newest_arguments(
    tasks: Callable[[DuplicateCallRule], Tasks],
) -> None:
    one = tasks(AGAIN)
    first = one.call(1)
    one.begin()
    later = one.call(2)
    assert one.call(3) == later != first
    one.finish()
    assert one.ran == [(first, 1), (later, 3)]
    assert one.claims.load_claim(one.name) is None


@pytest.mark.parametrize("how", ["failed", "revoked"])
def test_held_call_runs_after_a_failure_or_revocation(
    tasks: Callable[[DuplicateCallRule], Tasks], how: str
) -> None:
    one = tasks(AGAIN)
    one.call(1)
    one.begin()
    later = one.call(2)
    one.end(how)
    one.finish()
    assert one.ran[-1] == (later, 2)


@pytest.mark.parametrize("rule", [JOIN, DROP, AGAIN])
def test_a_task_that_only_seems_lost_runs_with_its_own_arguments(
    tasks: Callable[[DuplicateCallRule], Tasks], rule: DuplicateCallRule
) -> None:
    one = tasks(rule)
    first = one.call(1)
    one.is_silent = True
    second = one.call(2)
    assert second != first
    one.finish()
    assert one.ran == [(first, 1), (second, 2)]


def test_lost_message_is_replaced_and_only_one_copy_runs(
    tasks: Callable[[DuplicateCallRule], Tasks],
) -> None:
    one = tasks(REPLACE)
    first = one.call(1)
    lost = one.broker.pop()
    one.is_silent = True
    assert one.call(2) == first
    one.is_silent = False
    one.broker.insert(0, lost)
    assert not one.begin()
    one.finish()
    one.broker.append(lost)
    one.finish()
    assert one.ran == [(first, 2)]


@pytest.mark.parametrize("rule", [REPLACE, AGAIN, DuplicateCallRule("replace", ends_at_start=True)])
def test_newest_call_runs_last_when_a_slow_message_is_presumed_lost(
    tasks: Callable[[DuplicateCallRule], Tasks], rule: DuplicateCallRule
) -> None:
    one = tasks(rule)
    promised = {one.call(1), one.call(2)}
    one.is_silent = True
    promised.add(one.call(3))
    one.finish()
    assert one.ran[-1][1] == 3
    assert {who for who, _ in one.ran} == promised


def test_a_replacement_that_is_never_published_leaves_the_original_valid(
    tasks: Callable[[DuplicateCallRule], Tasks],
) -> None:
    one = tasks(REPLACE)
    first = one.call(1)
    one.is_silent = True
    assert one.ask("refused")[:3] == ("hold", first, 1)
    one.claims.remove_unsent_claim(one.name, first)
    one.finish()
    assert one.ran == [(first, 1)]


def test_a_task_that_sends_its_own_next_run_does_not_join_itself(
    tasks: Callable[[DuplicateCallRule], Tasks],
) -> None:
    one = tasks(JOIN)
    first = one.call(1)
    one.begin()
    second = one.call(2, parent_id=first)
    one.finish()
    assert one.ran == [(first, 1), (second, 2)]


def test_a_call_with_successors_never_has_its_message_replaced(
    tasks: Callable[[DuplicateCallRule], Tasks],
) -> None:
    one = tasks(REPLACE)
    step = one.call(1, is_exclusive=True)
    later = one.call(2)
    one.finish()
    assert one.ran == [(step, 1), (later, 2)]


def test_next_call_takes_the_claim_of_a_sender_that_died(tasks: Callable[[DuplicateCallRule], Tasks]) -> None:
    one = tasks(JOIN)
    assert one.ask("dead")[:3] == ("send", "dead", 0)
    assert one.ask("other", timeout_s=0.2)[:3] == ("send", "other", 0)


def test_next_call_keeps_waiting_for_a_slow_sender(tasks: Callable[[DuplicateCallRule], Tasks]) -> None:
    one = tasks(JOIN)
    one.ask("slow")
    pauses = []

    def publish_in_third_pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 3:
            one.arrive("slow", 0, 1)

    with patch(
        "celeriac.flow.merging.claim_store.time", Mock(monotonic=lambda: 0, sleep=publish_in_third_pause)
    ):
        assert one.ask("other")[:2] == ("join", "slow")


def test_there_is_no_handoff_without_a_claim(tasks: Callable[[DuplicateCallRule], Tasks]) -> None:
    one = tasks(AGAIN)
    assert one.claims.wait_for_handoff(one.name) == b""


def test_redelivery_publishes_the_held_call_of_a_dead_worker(
    tasks: Callable[[DuplicateCallRule], Tasks], time: Time
) -> None:
    one = tasks(AGAIN)
    first = one.call(1)
    one.begin()
    later = one.call(2)
    # Its worker dies after the claim has passed on, and before anything was sent.
    one.claims.end_claim(one.name, one.rule, first, "succeeded")
    one.broker.append((first, 0, 1))
    time.now += 4.9
    one.finish()
    assert one.ran[-1] == (later, 2)


@pytest.mark.parametrize("rival", ["sweeper", "same task ends", "other task ends", "outdated message"])
def test_released_call_is_left_to_the_process_that_is_publishing_it(
    tasks: Callable[[DuplicateCallRule], Tasks], monkeypatch: pytest.MonkeyPatch, rival: str
) -> None:
    def publish_after_the_first_look(name: str) -> Any:
        claim = load_claim(name)
        if claim.to_send:
            one.take(released)
        return claim

    monkeypatch.setattr("celeriac.flow.merging.claim_store._PUBLISH_GRACE_S", 600.0)
    one = tasks(AGAIN)
    claims, load_claim = one.claims, one.claims.load_claim
    first = one.call(1)
    one.begin()
    one.call(2)
    later = one.call(3)
    released = claims.end_claim(one.name, AGAIN, first, "failed")
    monkeypatch.setattr(claims, "load_claim", publish_after_the_first_look)
    if rival == "sweeper":
        one.take(claims.wait_for_handoff(one.name))
    elif rival == "same task ends":
        one.take(claims.end_claim(one.name, AGAIN, first, "failed"))
    elif rival == "other task ends":
        assert claims.decide_whether_message_runs(one.name, AGAIN, "other", None).runs
        assert one.broker == [], "its start has not waited"
        one.take(claims.end_claim(one.name, AGAIN, "other", "succeeded"))
    else:
        one.take(claims.decide_whether_message_runs(one.name, AGAIN, later, 0).to_send)
    assert one.broker == [(later, 1, 3)]


def test_finished_task_is_not_joined(tasks: Callable[[DuplicateCallRule], Tasks]) -> None:
    one = tasks(JOIN)
    first = one.call(1)
    one.ended.add(first)
    assert one.call(2) != first


def test_success_blocks_duplicates_for_the_configured_time(
    tasks: Callable[[DuplicateCallRule], Tasks], time: Time
) -> None:
    one = tasks(DuplicateCallRule("join", lasts_s=3600.0))
    first = one.call(1)
    one.finish()
    assert one.call(2) == first
    failing = tasks(DuplicateCallRule("join", lasts_s=3600.0))
    first = failing.call(1)
    failing.begin()
    failing.end("failed")
    assert failing.call(2) != first


def test_debounce_runs_the_last_call_after_the_quiet_period(
    tasks: Callable[[DuplicateCallRule], Tasks], time: Time
) -> None:
    one = tasks(DuplicateCallRule("replace", ends_at_start=True, quiet_s=5.0, at_most_s=60.0))
    first = one.call(0)
    for number in range(1, 4):
        time.now += 4
        assert one.call(number) == first
    assert not one.begin()  # the last call was just now
    time.now += 5
    assert one.begin()
    assert one.ran == [(first, 3)]
    assert one.call(4) != first


def test_call_is_refused_if_its_task_starts_before_the_call_is_stored(
    tasks: Callable[[DuplicateCallRule], Tasks], time: Time
) -> None:
    for others_come in (False, True):
        one = tasks(DuplicateCallRule("replace", ends_at_start=True, quiet_s=5.0))
        first = one.call(1)
        one.call(2)
        assert one.ask("late")[:2] == ("hold", first)
        time.now += 6
        one.finish()
        if others_come:
            one.call(3)
        stored = one.claims.store_newest_duplicate_message(one.name, one.rule, first, lambda number: b"never")
        assert stored is None


def test_continuous_calls_cannot_postpone_a_debounced_run_forever(
    tasks: Callable[[DuplicateCallRule], Tasks], time: Time
) -> None:
    one = tasks(DuplicateCallRule("replace", ends_at_start=True, quiet_s=5.0, at_most_s=60.0))
    one.call(0)
    for number in range(1, 31):
        time.now += 2
        one.call(number)
    assert not one.begin()  # its newest arguments come right after it
    assert one.call(31) != one.broker[0][0]
    assert one.begin()
    assert one.ran[0][1] == 30


def test_concurrent_duplicate_calls_publish_one_message(tasks: Callable[[DuplicateCallRule], Tasks]) -> None:
    one = tasks(JOIN)
    who: list[str] = []
    threads = [threading.Thread(target=lambda: who.append(one.call(1))) for _ in range(8)]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    assert len(who) == 8
    assert len(set(who)) == 1
    assert len(one.broker) == 1


@settings(
    max_examples=20,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(
    rule=st.sampled_from([JOIN, REPLACE, AGAIN, DuplicateCallRule("replace", ends_at_start=True)]),
    steps=st.lists(st.sampled_from(["call", "call", "begin", "end", "fail"]), max_size=20),
)
def test_one_task_exists_and_the_newest_call_wins_after_any_operations(
    tasks: Callable[[DuplicateCallRule], Tasks], rule: DuplicateCallRule, steps: list[str]
) -> None:
    one = tasks(rule)
    promised: set[str] = set()
    calls = 0
    for step in steps:
        if step == "call":
            calls += 1
            promised.add(one.call(calls))
        elif step == "begin" and one.broker and one.running is None:
            one.begin()
        elif step in ("end", "fail") and one.running is not None:
            one.end("succeeded" if step == "end" else "failed")
        there = {who for who, _, _ in one.broker} | ({one.running} if one.running else set())
        assert len(there) <= 1 + rule.ends_at_start
    one.finish()
    assert {who for who, _ in one.ran} == promised
    if rule is not JOIN and calls:
        assert one.ran[-1][1] == calls
