"""Parked duplicates, superseded jobs and limits with their own keys, under a move and an erasure."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import celeriac
from applications.inline_shop import Shop
from celeriac import Operator, Policy, Unique
from celeriac.app.deployment.store_contents import move_contents
from celeriac.app.deployment.waiting_claims import copy_waiting_claims
from celeriac.app.pending_stores import PendingTasks
from celeriac.plan import Records, SharedLimit
from celeriac.records import Description, Run, RunEvent, RunStore
from celeriac.runtime import System
from celeriac.steps.journals.administration import copy_journals
from support.store_dumps import rows_with

pytestmark = pytest.mark.usefixtures("without_shared_tasks")

MARK = "zoe-private-mark"
BY_KEY = {"api": SharedLimit(concurrency=1, key="key")}
type OpenShop = Callable[..., Shop]


@pytest.fixture
def open_shop(tmp_path: Path) -> Iterator[OpenShop]:
    """Open shops with separate stores, whose task "job" sleeps until it is told that its value is done."""

    def open_one(policy: Policy, **plan: Any) -> Shop:
        shop = Shop(tmp_path / uuid4().hex, tasks={"job": policy}, records=Records(), **plan)

        def job(value: str, key: str = "k") -> str:
            with celeriac.on_cancel("undo", shop.ran.append, f"undo {value}"):
                celeriac.step("start", shop.ran.append, value)
                celeriac.receive("done", key=value)
            return value

        shop.job = shop.task(job)
        stack.enter_context(shop.app)
        return shop

    with ExitStack() as stack:
        yield open_one


def finish(shop: Shop, *values: str) -> list[str]:
    for value in values:
        celeriac.tell("done", key=value, app=shop.app)
        shop.work()
    return shop.ran


def move(old: Shop, new: Shop) -> None:
    """Do the steps of `celeriac move`."""
    move_contents(old.flow.context, new.flow.context)
    with closing(PendingTasks(System.loaded(old.plan, old.app))) as pending:
        assert not pending.export(new.app).gaps
    copy_journals(old.flow.context, new.flow.context)
    copy_waiting_claims(old.flow.context, new.app)
    assert old.blocked() == []


def send_with_own_id(shop: Shop, *args: str) -> str:
    return shop.job.apply_async(args, task_id=str(uuid4())).id


def test_parked_duplicate_still_gets_the_result_after_a_move(open_shop: OpenShop) -> None:
    old, new = (open_shop(Policy(unique=Unique())) for _ in "12")
    old.job.delay("a")
    duplicate = send_with_own_id(old, "a")
    old.work()
    assert duplicate in old.blocked()
    move(old, new)
    new.work()
    assert finish(new, "a") == []
    assert new.app.AsyncResult(duplicate).result == "a"


def test_superseding_and_the_limit_of_jobs_hold_after_a_move(open_shop: OpenShop) -> None:
    policy = Policy(key="key", ordered=True, concurrency=2, unique=Unique(on_conflict="cancel", key="*"))
    old, new = open_shop(policy), open_shop(policy)
    first = [old.job.delay(value).id for value in "abc"]
    assert old.work() == ["a", "b"]
    move(old, new)
    assert new.work() == []
    for value in "ca":
        new.job.delay(value)
    assert new.work() == ["undo a", "c"]
    assert finish(new, "b") == ["undo a", "c", "a"]
    assert [new.app.AsyncResult(each).state for each in first] == ["REVOKED", "SUCCESS", "REVOKED"]


def test_limit_with_its_own_key_holds_after_a_move(open_shop: OpenShop) -> None:
    old, new = (open_shop(Policy(limit="api"), limits=BY_KEY) for _ in "12")
    for value, key in ("ax", "bx", "cy", "dy"):
        old.job.delay(value, key)
    move(old, new)
    assert new.work() == ["a", "c"]
    assert finish(new, "c") == ["a", "c", "d"]
    assert finish(new, "a") == ["a", "c", "d", "b"]


@pytest.mark.parametrize("on_conflict", ["join", "cancel"])
def test_erasure_ends_waiting_duplicates_and_leaves_no_trace(open_shop: OpenShop, on_conflict: str) -> None:
    unique = Unique(on_conflict=on_conflict, key=("key", "value"))
    shop = open_shop(Policy(key="key", limit="api", unique=unique), limits=BY_KEY)
    ids = [shop.job.delay("a", MARK).id, shop.job.delay("b", MARK).id]
    shop.work()
    ids.append(send_with_own_id(shop, "b", MARK))
    shop.work()
    for task_id in ids:
        record(shop, task_id)
    Operator(shop.app).erase(key=MARK)
    shop.work()
    assert Operator(shop.app).erase(key=MARK).unreached == ()
    assert shop.ran == ["a", "undo a"]
    assert rows_with(shop.plan, MARK) == []


@pytest.mark.parametrize("by", ["key", "id"])
def test_call_does_not_join_a_task_whose_result_was_erased(open_shop: OpenShop, by: str) -> None:
    shop = open_shop(Policy(key="key", unique=Unique(until="1h", key="*")))
    erased = shop.job.delay("a", MARK)
    finish(shop, "a")
    record(shop, erased.id)
    if by == "key":
        Operator(shop.app).erase(key=MARK)
    else:
        Operator(shop.app).erase(erased.id)
    later = shop.job.delay("a", MARK)
    finish(shop, "a")
    assert later.result == "a"


def record(shop: Shop, task_id: str) -> None:
    now = time.time()
    events = (RunEvent(now, "succeeded", "web", 1),)
    run = Run(task_id=task_id, history=events, description=Description(True, now, "job", "default"), key=MARK)
    with closing(RunStore(shop.plan.state, shop.plan.folder)) as runs:
        runs.store_runs([run])
