"""Reports on many ordered keys count all of them, with a number of requests that does not follow theirs."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
from sqlalchemy import Engine, event

from celeriac import Plan, Policy, create_app
from celeriac.cli.status import _print_held_keys, _print_limits
from celeriac.control.actions.skipping import read_held_keys
from celeriac.control.policies.limit_usage import read_limit_groups
from celeriac.coordination.permits import ConcurrencyPermitRequest
from celeriac.coordination.redis.permits import RedisPermitStore
from celeriac.doctor.readings.snapshot import SystemSnapshot
from celeriac.doctor.rules.waiting import check_limit_backlog
from celeriac.flow import get_flow_control
from celeriac.runtime import System
from support.backlogs import add_overdue_keys

pytestmark = [pytest.mark.full(on=["cluster"]), pytest.mark.sampled(one_in=3)]

#: With the second, the name of a key's permit queue is a digest.
TASK_NAMES = ["shop.post", "shop." + "p" * 100]


def post(account: str) -> None: ...


@pytest.fixture(params=TASK_NAMES, ids=["short", "long"])
def task(request: pytest.FixtureRequest, tmp_path: Path, coordination_url: str) -> Iterator[Any]:
    plan = Plan(
        name=f"shop-{uuid4().hex}",
        folder=tmp_path,
        broker=f"sqlite:///{tmp_path}/broker.db?durability=relaxed",
        coordination=coordination_url,
        tasks={request.param: Policy(key="account", concurrency=1, ordered=True)},
    )
    with create_app(plan) as app, closing(get_flow_control(app).store):
        yield app.task(post, name=request.param, shared=False)


@pytest.fixture
def few_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("celeriac.flow.ordered.ordering._MAX_KEYS_DESCRIBED", 5)
    monkeypatch.setattr("celeriac.control.policies.limit_usage._MAX_KEYS_LISTED", 5)


def accounts(start: int, stop: int) -> list[str]:
    return [f"account-{number}" for number in range(start, stop)]


def count_requests(read: Callable[[], object]) -> int:
    statements = []

    def note(*arguments: object) -> None:
        statements.append(arguments)

    run = RedisPermitStore._run_permit_script
    event.listen(Engine, "before_cursor_execute", note)
    try:
        with patch.object(RedisPermitStore, "_run_permit_script", autospec=True, side_effect=run) as scripts:
            read()
    finally:
        event.remove(Engine, "before_cursor_execute", note)
    return len(statements) + scripts.call_count


@pytest.mark.full
def test_ten_times_the_keys_take_no_more_requests(task: Any) -> None:
    plan = task.app.celeriac.plan

    def read() -> None:
        read_held_keys(plan)
        read_limit_groups(plan)

    add_overdue_keys(task, accounts(0, 8))
    for_few = count_requests(read)
    add_overdue_keys(task, accounts(8, 80))
    assert 0 < count_requests(read) <= for_few


@pytest.mark.usefixtures("few_listed")
def test_totals_include_the_keys_that_are_not_listed(task: Any, capsys: pytest.CaptureFixture[str]) -> None:
    plan = task.app.celeriac.plan
    add_overdue_keys(task, ["busy"], calls=4)
    add_overdue_keys(task, accounts(0, 19))

    held = read_held_keys(plan)
    [group] = read_limit_groups(plan)
    [finding] = check_limit_backlog.judge(SystemSnapshot(System.loaded(plan, task.app)))
    _print_held_keys(held)
    _print_limits([group])

    assert (held.sample[0].first.key, held.sample[0].waiting, len(held.sample)) == ("busy", 3, 5)
    assert (group.parts[0].key, len(group.parts), group.unlisted_parts) == ("busy", 5, 15)
    assert (group.total.waiting, group.total.is_partial) == (22, False)
    assert finding.message.startswith("22 tasks are waiting behind 20 overdue calls: ")
    assert finding.message.endswith(" and 17 more")
    output = capsys.readouterr().out
    assert "20 ordered keys are standing still, with 22 calls waiting" in output
    assert "includes 15 more keys" in output


@pytest.mark.usefixtures("few_listed")
def test_key_with_a_dead_letter_is_listed_among_busier_keys(task: Any) -> None:
    flow = get_flow_control(task.app)
    add_overdue_keys(task, ["dead"])
    [limit] = flow.context.permits.active_limit_names(flow.context.names.prefix, 10)
    [ticket] = flow.context.permits.running_and_reserved_tickets(limit)
    add_overdue_keys(task, accounts(0, 10), calls=3)
    flow.holds.add("letter-1", ConcurrencyPermitRequest(limit, 1, ticket, 0))

    first = read_held_keys(flow.context.plan).sample[0]
    [group] = read_limit_groups(flow.context.plan)

    assert (first.first.key, first.wait.letter) == ("dead", "letter-1")
    assert (group.parts[-1].key, group.parts[-1].waiting_for) == ("dead", "a dead letter")


def test_counts_are_lower_bounds_beyond_the_keys_that_are_read(task: Any, monkeypatch) -> None:
    monkeypatch.setattr("celeriac.flow.ordered.ordering._MAX_KEYS_COUNTED", 3)
    monkeypatch.setattr("celeriac.flow.ordered.ordering._MAX_CALLS_EXAMINED", 1)
    plan = task.app.celeriac.plan
    add_overdue_keys(task, accounts(0, 10))

    [group] = read_limit_groups(plan)
    [finding] = check_limit_backlog.judge(SystemSnapshot(System.loaded(plan, task.app)))

    assert group.total.is_partial
    assert "behind at least " in finding.message
