"""`finish` ends every outcome in the documented order, and each path has only the stages that a policy needs."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from celery.app.task import Context
from celery.exceptions import Ignore, Reject, Retry, TimeLimitExceeded, WorkerLostError
from kombu.message import Message

from celeriac import Plan, Policy, Unique
from celeriac.errors import ResultsUnavailable
from celeriac.flow.exceptions import Superseded, TaskDeferred
from celeriac.message import TaskMessage, wire
from celeriac.publish import NotSent
from celeriac.runtime import Runtime
from celeriac.tasks.outcomes import (
    Continued,
    Crashed,
    Deferred,
    Failed,
    Ignored,
    Interrupted,
    Merged,
    Outcome,
    Revoked,
    Succeeded,
    Suspended,
    outcome_of,
)
from celeriac.tasks.running import RUN_PATH
from celeriac.worker import finishing
from celeriac.worker.finishing import BareMessage, finish
from support.waiting import eventually


@pytest.fixture(autouse=True)
def no_run_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finishing, "run_log_of", Mock())


def steps_of(outcome: Outcome, *, refusals: int = 0, task: object = None) -> list[str]:
    def publish(*_: object, **__: object) -> None:
        if steps.count("refused") < refusals:
            steps.append("refused")
            raise NotSent("SEND-001", "the broker is down")
        steps.append("dead letter")

    steps: list[str] = []
    flow = Mock()
    flow.release_waiters_of_unsuccessful_task = lambda message, ending, later: steps.append(
        f"release {ending}"
    )
    flow.release_dependents_of_succeeded_task = lambda message: steps.append("dependents")
    holder = Mock(
        app=SimpleNamespace(
            celeriac=Runtime(Plan(), Mock(publish_dead_letter=publish), flow), tasks={"a": task}
        ),
        message=SimpleNamespace(
            acknowledged=False,
            channel=None,
            delivery_tag="1",
            headers={"task": "a", "id": "1"},
            delivery_info={},
        ),
        context=Context(),
        deliveries_lost=0,
        store_outcome=lambda outcome: steps.append("store"),
        settle_message=lambda requeue: steps.append("requeue" if requeue else "ack"),
    )
    finish(holder, outcome)
    return steps


@pytest.mark.parametrize(
    ("outcome", "steps"),
    [
        (Succeeded(), ["ack", "dependents"]),
        (Continued(), ["store", "ack"]),
        (Deferred("rate"), ["store", "ack"]),
        (Suspended("sleep"), ["store", "ack"]),
        (Merged("2"), ["store", "ack"]),
        (Revoked(), ["store", "release revoked", "ack"]),
        (Revoked(is_expired=True), ["store", "release expired", "ack"]),
        (Failed("failed"), ["store", "dead letter", "release dead", "ack"]),
        (Failed("failed", is_dead_letter=False), ["store", "release failed", "ack"]),
        (Crashed(), ["store", "requeue"]),
    ],
)
def test_each_outcome_is_finished_in_order(outcome: Outcome, steps: list[str]) -> None:
    assert steps_of(outcome) == steps


def test_an_ordered_task_whose_key_is_not_an_argument_is_still_finished() -> None:
    policy = Policy(concurrency=1, ordered=True, key="misspelt")
    task = SimpleNamespace(name="a", policy=policy, run=lambda account: None)
    assert steps_of(Failed("failed"), task=task) == ["store", "dead letter", "release dead", "ack"]


@pytest.mark.parametrize(
    ("outcome", "call"),
    [(Continued(), "basic_ack"), (Interrupted("slot-stopped"), "basic_reject"), (Crashed(), "basic_reject")],
)
def test_a_message_without_a_request_is_settled_only_once(outcome: Outcome, call: str) -> None:
    channel = Mock(no_ack_consumers=None)
    holder = BareMessage(SimpleNamespace(), Message(b"", channel=channel), Mock(), ())
    finish(holder, outcome)
    finish(holder, Crashed())
    [(name, _, options)] = channel.method_calls
    assert (name, options.get("requeue", True)) == (call, True)


@pytest.mark.slow
def test_a_task_whose_dead_letter_is_refused_keeps_its_claim_and_its_message_until_it_is_accepted() -> None:
    steps = steps_of(Failed("failed"), refusals=2)
    eventually(lambda: steps == ["store", "refused", "refused", "dead letter", "release dead", "ack"])


@pytest.mark.parametrize(
    ("error", "kind", "reason"),
    [
        (ValueError(), Failed, "failed"),
        (TimeLimitExceeded(1), Failed, "timeout"),
        (Reject(), Failed, "rejected"),
        (Reject(requeue=True), Crashed, "poison"),
        (Reject(Reject(requeue=True)), Crashed, "poison"),
        (Reject(NotSent("SEND-001", "down")), Crashed, "rejected"),
        (ResultsUnavailable("RESULT-001", "down"), Crashed, "failed"),
        (WorkerLostError(), Crashed, "poison"),
        (TaskDeferred("waiting", "rate"), Deferred, "rate"),
        (Superseded("2"), Merged, None),
        (Retry(), Continued, None),
        (Ignore(), Ignored, None),
    ],
)
def test_a_pools_report_has_one_outcome(error: Exception, kind: type, reason: str | None) -> None:
    outcome = outcome_of(error, is_from_task=False)
    assert (type(outcome), getattr(outcome, "reason", None)) == (kind, reason)


def test_a_time_limit_error_that_the_task_raises_is_an_ordinary_failure() -> None:
    error = TimeLimitExceeded(1)
    assert outcome_of(error, is_from_task=True) == Failed("failed", error)


def test_a_plain_task_has_fewer_stages_which_are_selected_once() -> None:
    plain, unique = Policy(), Policy(unique=Unique(), pickle=True)
    assert RUN_PATH.stages_for(plain) is RUN_PATH.stages_for(plain)
    assert len(RUN_PATH.stages_for(plain)) < len(RUN_PATH.stages_for(unique))


@pytest.mark.parametrize("invalid", [None, {}, 1.5])
def test_an_invalid_header_reads_as_missing(invalid: Any) -> None:
    message = TaskMessage(
        headers=dict.fromkeys((wire.KEY, wire.REVISION, wire.AFTER, wire.CALLS, "id"), invalid)
    )
    assert (message.key, message.revision, message.after, message.calls, message.id) == (
        None,
        None,
        [],
        None,
        "",
    )


def test_attributes_write_and_remove_the_stored_headers() -> None:
    message = TaskMessage()
    copy = message.copy()
    message.key, message.revision, message.reserved = "", 0, ["limit"]
    assert message.headers == {"celeriac-key": "", "x-celeriac-edition": 0, "x-celeriac-reserved": ["limit"]}
    assert copy.headers == TaskMessage().headers == {}
    message.key, message.revision, message.reserved = None, None, []
    assert message.headers == {}
