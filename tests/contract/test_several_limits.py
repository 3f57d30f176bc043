"""A task with several limits, each of which counts by its own key."""

from datetime import timedelta

import pytest

import celeriac
from applications.shop import Shop
from celeriac import Batch, Operator, Policy, send_many
from celeriac.control.explaining.why import explain
from celeriac.coordination.permits import ConcurrencyPermitRequest
from celeriac.errors import AppError
from celeriac.plan import SharedLimit, Unique, check
from celeriac.tasks.policy import apply_policies_to_all_tasks
from support.waiting import eventually

ONE = SharedLimit(concurrency=1)
every_route = pytest.mark.parametrize(
    "route", ["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.full)]
)


class Calls(Shop):
    """A call named "ax1" has the tenant "a" and the account "x". `actions` has what each call does, once."""

    def __init__(self, *arguments, **fields) -> None:
        super().__init__(*arguments, **fields)
        self.actions, self.ids, self.operator = {}, {}, Operator(self.app)

        def work(name, tenant, account):
            self.actions.pop(self.note(name), lambda: None)()

        self.work, self.other = (self.app.task(work, name=it, shared=False) for it in ("work", "other"))
        apply_policies_to_all_tasks(self.app)
        self.app.set_current()

    def send(self, names: str, task: str = "work") -> None:
        for name in names.split():
            self.ids[name] = self.app.tasks[task].delay(name, name[0], account=name[1]).id

    def run(self) -> str:
        self.drain()
        ran, self.ran = self.ran, []
        return " ".join(ran)

    def queued(self) -> int:
        return self.flow.context.queue_length(self.app.conf.task_default_queue)

    def occupy(self, subject: str):
        """Take the only permit of a limit, and return the function that releases it."""
        request = ConcurrencyPermitRequest(f"shop/limit/{subject}", 1, f"holder of {subject}", 0)
        permit = self.flow.context.permits.acquire(request, "run", timedelta(minutes=10)).permit
        assert permit
        return lambda: self.flow.dispatcher.release_permits([permit], timedelta())

    def waiting(self) -> dict:
        return {(it.name, it.key): it.waiting for it in self.operator.limits() if it.waiting}


@pytest.fixture
def route():
    return "sqlite"


def stores_of_route(request, route):
    if route == "redis":
        (server := request.getfixturevalue("redis_server")).flush()
        return [server.database(9)] * 2
    if route == "postgres":
        return [request.getfixturevalue("postgres_server").new_database()] * 2
    return ["sqlite:///store.db", "sqlite:///broker.db?durability=relaxed"]


@pytest.fixture
def open_calls(request, route, tmp_path, monkeypatch):
    monkeypatch.setattr("celeriac.control.policies.limits.READ_EVERY_S", 0)

    def open_(limits, other=(), **policy) -> Calls:
        stores = stores_of_route(request, route)
        tasks = {"work": Policy(limit=tuple(limits), **policy), "other": Policy(limit=other or None)}
        calls = Calls(tmp_path, *stores, tasks=tasks, limits=limits)
        request.addfinalizer(calls.close)
        return calls

    return open_


@every_route
def test_each_limit_counts_by_its_own_key_across_tasks(open_calls):
    calls = open_calls({"api": SharedLimit(concurrency=1, key="account")}, "api", key="tenant", concurrency=2)
    calls.send("ax1 bx2 ay3 az4")
    calls.send("cx5", "other")
    assert calls.queued() == 2
    assert calls.waiting() == {("api", "x"): 2, ("work", "a"): 1}
    assert 'limit "api" for key x' in explain(calls.plan, calls.app, calls.ids["bx2"]).sentence
    assert sorted(calls.run().split()) == ["ax1", "ay3", "az4", "bx2", "cx5"]
    assert calls.flow.context.permits.count_active_limits() == 0


def test_a_worker_finds_the_keys_that_a_sender_has_not(open_calls):
    calls = open_calls({"api": SharedLimit(concurrency=1, key="account")})
    release = calls.occupy("api=x")
    calls.app.send_task("work", ("ax1", "a", "x"))
    calls.app.send_task("work", ("ay2", "a", "y"))
    assert calls.run() == "ay2"
    assert calls.waiting() == {("api", "x"): 1}
    release()
    assert calls.run() == "ax1"


@every_route
@pytest.mark.parametrize(("full", "free"), [("db", "model"), ("model", "db")])
@pytest.mark.parametrize("has_key", [True, False], ids=["delay", "send_task"])
def test_a_call_that_waits_for_one_limit_leaves_the_other_free(open_calls, full, free, has_key):
    calls = open_calls({"model": ONE, "db": ONE}, free)
    release = calls.occupy(full)
    for name in ("ax1", "ax2"):
        send = calls.work.apply_async if has_key else lambda args: calls.app.send_task("work", args)
        send((name, "a", "x"))
    assert calls.run() == ""
    calls.send("bx3", "other")
    assert calls.run() == "bx3"
    release()
    assert calls.run() == "ax1 ax2"
    assert calls.flow.context.permits.count_active_limits() == 0


def test_a_backlog_does_not_keep_moving_between_two_busy_limits(open_calls):
    calls = open_calls({"db": ONE, "model": ONE})
    release_model = calls.occupy("model")
    calls.send("ax1 ax2 ax3")
    release_db = calls.occupy("db")
    release_model()
    assert calls.run() == ""
    release_model = calls.occupy("model")
    release_db()
    assert calls.waiting() == {("db", None): 2, ("model", None): 1}
    release_model()
    assert calls.run() == "ax1 ax2 ax3"


@pytest.mark.parametrize("rate", [{"rate": "1/h"}, {"rates": {"requests": "1/h"}}], ids=str)
def test_a_call_that_waits_for_the_rate_of_its_key_holds_no_other_permit(open_calls, rate):
    limits = {"api": SharedLimit(key="account", **rate), "db": ONE}
    calls = open_calls(limits, key="tenant", concurrency=2)
    calls.send("ax1 ax2 ax3 ay4")
    assert calls.run() == "ax1 ay4"
    assert calls.waiting() == {("api", "x"): 2}
    task = calls.operator.find(calls.ids["ax2"]).task
    assert (task.blocked_by, task.key) == ("api", "x")
    assert '"api" for key x' in explain(calls.plan, calls.app, task.id).sentence


def test_the_items_of_a_map_have_their_own_keys(open_calls):
    calls = open_calls({"api": SharedLimit(rate="1/h", key="account")})
    calls.work.starmap([("ax1", "a", "x"), ("ay2", "a", "y"), ("ax3", "a", "x")]).delay()
    assert calls.run() == "ax1 ay2"


@pytest.mark.parametrize("rate", [{"rate": "1/h"}, {"rates": {"requests": "1/h"}}], ids=str)
def test_erasing_the_key_of_a_limit_removes_its_calls_and_its_use_of_the_rate(open_calls, rate):
    calls = open_calls({"api": SharedLimit(key="account", **rate)}, key="tenant")
    calls.actions["ax1"] = lambda: 1 / 0
    calls.send("ax1 bx2 by3 by4")
    assert calls.run() == "ax1 by3"
    calls.letter()
    erasure = calls.operator.erase(key="x")
    assert set(erasure.erased) == {calls.ids["ax1"], calls.ids["bx2"]}
    assert any("key of a shared limit" in gap for gap in erasure.unreached)
    calls.send("cx5")
    assert calls.run() == "cx5"


def test_a_budget_is_not_spent_on_a_call_that_another_limit_defers(open_calls):
    limits = {"api": SharedLimit(rate="1/h", key="account"), "model": SharedLimit(rates={"tokens": "2/h"})}
    calls = open_calls(limits)
    calls.send("ax1 ax2")
    assert calls.run() == "ax1"
    (ledger,) = calls.flow.task_rate_limits(calls.work.policy, "work", "")
    assert sum(amount for _, amount in ledger.read().spent["tokens"].values()) == 1


def test_many_calls_book_their_starts_under_their_own_keys(open_calls):
    calls = open_calls({"api": SharedLimit(rate="1/h", key="account")})
    calls.flow.sweeper.announce_own_limits_and_read_others()
    send_many([calls.work.s(account, "a", account) for account in "xy" * 20])
    assert calls.drain() == 2
    assert calls.waiting() == {("api", "x"): 19, ("api", "y"): 19}


def test_one_key_of_a_limit_can_be_overridden(open_calls):
    calls = open_calls({"api": SharedLimit(concurrency=1, rate="1/h", key="account")})
    calls.send("ax1 ax2 ax3 ay4 ay5")
    calls.operator.set_limit("api", key="x", concurrency=3)
    assert calls.queued() == 4
    assert calls.run() == "ax1 ay4"
    calls.operator.set_limit("api", key="x", rate="100000/s")
    eventually(lambda: calls.drain() is not None and len(calls.ran) == 2)
    assert sorted(calls.run().split()) == ["ax2", "ax3"]
    calls.operator.set_limit("api", key="x")
    assert not any(report.has_own_limit for report in calls.operator.limits())


def test_the_sweeper_keeps_the_backlog_of_a_key_parked(open_calls, monkeypatch):
    monkeypatch.setattr("celeriac.flow.permits.reserving.SHARED_RESERVATION", timedelta(milliseconds=1))
    calls = open_calls({"api": SharedLimit(concurrency=1, key="account")})
    calls.send("ax1 ax2 ax3")
    eventually(lambda: calls.flow.context.permits.limits_due_for_sweep(["shop/"], 1))
    calls.flow.sweeper.sweep_due_limits()
    assert calls.queued() == 1


@pytest.mark.parametrize(("options", "expected"), [({}, "ay3"), ({"limit": "db"}, "")], ids=str)
def test_a_task_pauses_its_key_of_its_first_limit_or_the_limit_that_it_names(open_calls, options, expected):
    calls = open_calls({"api": SharedLimit(concurrency=9, key="account"), "db": SharedLimit(concurrency=9)})
    calls.actions["ax1"] = lambda: celeriac.pause_limit("1h", **options)
    calls.send("ax1 bx2 ay3")
    assert calls.run() == f"ax1 {expected}".strip()


def test_pausing_a_limit_that_the_task_lacks_is_an_error(open_calls):
    calls = open_calls({"api": ONE})
    calls.actions["ax1"] = lambda: celeriac.pause_limit("1h", limit="apl")
    assert "FLOW-581" in str(calls.work.apply(("ax1", "a", "x")).result)


def test_an_inline_call_waits_for_the_pause_that_it_has_asked_for(open_calls):
    calls = open_calls({"api": ONE})

    def refuse():
        raise celeriac.pause_limit(0.1)

    calls.actions["inline"] = refuse
    calls.actions["ax1"] = lambda: calls.work.apply(("inline", "a", "x")).get(disable_sync_subtasks=False)
    calls.send("ax1", "other")
    assert calls.run() == "ax1 inline inline"
    assert calls.app.AsyncResult(calls.ids["ax1"]).successful()


@pytest.mark.parametrize(
    ("function", "policy", "code"),
    [(lambda tenant: None, {}, "APP-581"), (lambda account: None, {"batch": Batch(size=2)}, "APP-580")],
)
def test_a_task_without_one_value_of_a_key_is_refused(open_calls, function, policy, code):
    calls = open_calls({"api": SharedLimit(concurrency=1, key="account")})
    calls.task(function, policy=Policy(limit="api", **policy))
    with pytest.raises(AppError, match=code):
        apply_policies_to_all_tasks(calls.app)


@every_route
def test_a_task_whose_name_has_spaces_can_have_a_policy(request, route, tmp_path):
    name = "Send daily digest"
    policy = Policy(key="tenant", concurrency=1, limit="api", rate="1000/s", unique=Unique(key="*"))
    stores = stores_of_route(request, route)
    shop = Shop(tmp_path, *stores, tasks={name: policy}, limits={"api": SharedLimit(concurrency=2)})
    request.addfinalizer(shop.close)
    assert [problem for problem in check(shop.plan) if problem.severity == "error"] == []

    @shop.app.task(name=name, shared=False)
    def digest(name, tenant):
        shop.note(name)

    apply_policies_to_all_tasks(shop.app)
    for call in ("first", "second", "second"):
        digest.delay(call, "acme corp")
    waiting = [(it.name, it.key, it.waiting) for it in Operator(shop.app).limits() if it.waiting]
    assert waiting == [(name, "acme corp", 1)]
    shop.drain()
    assert shop.ran == ["first", "second"]
