"""The rate of a task as runs meet it: what counts, who waits, and for how long."""

import socket
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from celeriac import events
from celeriac.coordination.sql.store import SqlCoordination
from celeriac.errors import FlowError, NotNow
from celeriac.flow import FlowControl
from celeriac.message import TaskMessage
from celeriac.plan import Breaker, Plan, Policy
from celeriac.system.clock import Clock

pytestmark = pytest.mark.typical

HOURLY = Policy(rate="1/h")


class Machine:
    """A clock that the test moves."""

    now = 1_800_000_000.0


@pytest.fixture
def machine() -> Machine:
    return Machine()


@pytest.fixture
def store(tmp_path: Path, machine: Machine) -> Iterator[SqlCoordination]:
    clock = Clock(wall=lambda: machine.now, steady=lambda: machine.now)
    made = SqlCoordination(f"sqlite:///{tmp_path / 'state.db'}", clock=clock)
    yield made
    made.close()


def flow(store: SqlCoordination, **plan: object) -> FlowControl:
    return FlowControl(Plan(**{"name": "shop", "broker": "redis://h", **plan}), store)


def refusal(
    made: FlowControl, policy: Policy, task: str, task_id: str, patience: timedelta | None = None
) -> NotNow | None:
    try:
        with made.apply_limits_to_task_run(
            policy, TaskMessage(headers={"task": task, "id": task_id}), patience
        ):
            return None
    except NotNow as refused:
        return refused


def test_first_run_starts_and_the_next_waits_for_its_reservation(store, machine):
    made = flow(store)
    assert refusal(made, HOURLY, "search", "1") is None
    refused = refusal(made, HOURLY, "search", "2")
    assert refused is not None
    assert refused.code == "FLOW-005"
    assert timedelta(hours=1) <= refused.wait < timedelta(hours=1, seconds=2)
    machine.now += refused.wait.total_seconds()
    assert refusal(made, HOURLY, "search", "2") is None


def test_retry_counts_as_a_separate_run(store):
    made = flow(store)
    assert refusal(made, HOURLY, "search", "1") is None
    assert refusal(made, HOURLY, "search", "1") is not None


def test_redelivered_message_keeps_its_reservation(store, machine):
    made = flow(store)
    refusal(made, HOURLY, "search", "1")
    first = refusal(made, HOURLY, "search", "2")
    machine.now += 60
    again = refusal(made, HOURLY, "search", "2")
    assert first is not None
    assert again is not None
    assert again.wait == first.wait - timedelta(seconds=60)
    third = refusal(made, HOURLY, "search", "3")
    assert third is not None
    assert third.wait - again.wait < timedelta(hours=1, seconds=2), "it has one place, not two"


def test_each_task_and_each_plan_has_its_rate_for_itself(store):
    assert refusal(flow(store), HOURLY, "search.web", "1") is None
    assert refusal(flow(store), HOURLY, "search.images", "2") is None
    assert refusal(flow(store, name="other"), HOURLY, "search.web", "3") is None
    assert refusal(flow(store), HOURLY, "search.web", "4") is not None


def test_overlong_names_get_distinct_keys(store):
    made = flow(store)
    assert refusal(made, HOURLY, "x" * 1000 + "a", "i" * 1000 + "1") is None
    assert refusal(made, HOURLY, "x" * 1000 + "b", "i" * 1000 + "1") is None
    assert refusal(made, HOURLY, "x" * 1000 + "a", "i" * 1000 + "2") is not None


def test_task_that_expires_before_its_turn_waits_without_a_reservation(store):
    made = flow(store)
    refusal(made, HOURLY, "search", "1")
    hasty = refusal(made, HOURLY, "search", "2", timedelta(seconds=20))
    assert hasty is not None
    assert (hasty.code, hasty.wait) == ("FLOW-007", timedelta(seconds=20))
    next_one = refusal(made, HOURLY, "search", "3", timedelta(hours=2))
    assert next_one is not None
    assert next_one.wait < timedelta(hours=1, seconds=2)


def test_rate_wait_is_not_a_breaker_failure_and_open_breaker_reserves_no_turn(store):
    made = flow(store)
    guarded = Policy(rate="1/h", breaker=Breaker(name="service", failures=1))
    assert refusal(made, guarded, "search", "1") is None
    for who in range(5):
        refused = refusal(made, guarded, "search", f"waits-{who}")
        assert refused is not None
        assert refused.code == "FLOW-005"
    with pytest.raises(KeyError), made.guard_with_breaker(guarded.breaker):
        raise KeyError
    refused = refusal(made, guarded, "search", "kept out")
    assert refused is not None
    assert refused.code == "FLOW-001"
    assert made.rules.build_rate_limiter("search", "1/h").time_until_reservation("kept out") is None


def test_tasks_are_deferred_briefly_while_the_store_is_unavailable(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    made = FlowControl(Plan(coordination=f"redis://127.0.0.1:{port}/0", folder=tmp_path))
    told = []
    events.add_listener("test", lambda room, event, fields: told.append((room, event, fields["task"])))
    try:
        refused = refusal(made, HOURLY, "search", "1")
    finally:
        events._listeners.pop("test")
    assert refused is not None
    assert refused.code == "FLOW-006"
    assert timedelta(seconds=2) < refused.wait <= timedelta(seconds=5)
    assert told == [("flow", "rate.blind", "search")]


def test_invalid_rate_runs_no_task(store):
    with pytest.raises(FlowError, match="FLOW-008"):
        refusal(flow(store), Policy(rate="5/d"), "search", "1")
