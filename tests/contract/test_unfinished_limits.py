"""`ordered` counts calls from their first start to their ending, and a suspended call keeps a limit of one."""

from contextlib import suppress
from datetime import timedelta
from unittest.mock import patch

import pytest
from celery import chain

import celeriac
from applications.shop import Shop
from celeriac import Operator, Policy, Retry
from celeriac.control.actions.skipping import find_awaited_call, read_held_keys
from celeriac.control.explaining.why import explain
from celeriac.coordination.permits import ConcurrencyPermitRequest
from celeriac.errors import CoordinationUnavailable, FlowError, NotNow
from celeriac.flow.permits.releases import PermitReleaser
from celeriac.plan import SharedLimit
from celeriac.tasks.policy import apply_policies_to_all_tasks

RETRY = Retry(limit=1, backoff=timedelta(minutes=5), jitter=False, on=("OSError",))
TWO = Policy(key="tenant", concurrency=2, ordered=True, retry=RETRY)
LIMIT = "shop/task/job=acme"


class Jobs(Shop):
    """Each job raises its entry of `errors` once, and then waits for an event with its name."""

    def __init__(self, *arguments, policy, **fields) -> None:
        super().__init__(*arguments, tasks={"job": policy}, **fields)
        self.errors, self.ids, self.operator = {}, {}, Operator(self.app)

        @self.task
        def job(name, tenant="acme"):
            if error := self.errors.pop(name, None):
                raise error
            celeriac.step("begin", self.note, name)
            celeriac.receive("done", key=name)

        self.job = job
        apply_policies_to_all_tasks(self.app)

    def send(self, names: str, **options) -> None:
        for name in names.split():
            self.ids[name] = self.job.apply_async((name,), **options).id

    def started(self) -> str:
        self.drain()
        return " ".join(self.ran)

    def finish(self, name: str) -> str:
        celeriac.tell("done", key=name, app=self.app)
        return self.started()


@pytest.fixture
def open_jobs(request, tmp_path, coordination_url):
    def open_(policy=TWO, **fields) -> Jobs:
        jobs = Jobs(tmp_path, coordination_url, policy=policy, **fields)
        request.addfinalizer(jobs.close)
        return jobs

    return open_


every_store = pytest.mark.parametrize(
    "coordination_url", ["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.full)], indirect=True
)
one_store = pytest.mark.parametrize("coordination_url", ["sqlite"], indirect=True)


@every_store
def test_only_so_many_calls_are_unfinished_and_they_are_admitted_in_order(open_jobs):
    jobs = open_jobs()
    jobs.send("a b c")
    jobs.app.send_task("job", ("d",), {"tenant": "acme"})
    jobs.send("e", priority=9)
    jobs.job.delay("other", "globex")
    assert jobs.started() == "a b other"
    assert jobs.finish("b") == "a b other c"
    assert jobs.finish("c") == "a b other c d"
    jobs.operator.cancel(jobs.ids["a"])
    assert jobs.started() == "a b other c d e"
    for name in ("d", "e", "other"):
        jobs.finish(name)
    assert jobs.flow.context.permits.running_and_reserved_tickets(LIMIT) == []


@every_store
def test_a_call_keeps_its_turn_after_its_worker_has_died(open_jobs, monkeypatch):
    monkeypatch.setattr("celeriac.flow.permits.leases.lease_holder_may_be_alive", lambda _: False)
    jobs = open_jobs()
    jobs.send("a")
    permits = jobs.flow.context.permits
    [ticket] = permits.running_and_reserved_tickets(LIMIT)
    assert permits.acquire(ConcurrencyPermitRequest(LIMIT, 2, ticket, 0), "dead!", timedelta(hours=1)).permit
    assert jobs.started() == "a"
    jobs.send("b c")
    assert jobs.started() == "a b"


@one_store
def test_a_retry_keeps_its_turn(open_jobs):
    jobs = open_jobs()
    jobs.errors["a"] = OSError()
    jobs.send("a b c d")
    assert jobs.started() == "b"
    assert jobs.finish("b") == "b c"
    jobs.wake()
    assert jobs.started() == "b c a"


@every_store
@pytest.mark.parametrize(
    ("action", "expected"), [("replay", "b c a"), ("discard", "b c d"), ("skip", "b c d")]
)
def test_a_dead_letter_keeps_only_its_own_turn(open_jobs, action, expected):
    jobs = open_jobs()
    jobs.errors["a"] = ValueError()
    jobs.send("a b c d e")
    jobs.drain()
    assert jobs.finish("b") == "b c"
    letter = jobs.letter()
    assert f"is dead letter {letter}" in explain(jobs.plan, jobs.app, jobs.ids["d"]).sentence
    assert find_awaited_call(jobs.app, jobs.ids["a"]).letter == letter
    getattr(jobs.operator, action)(jobs.ids["a"] if action == "skip" else letter)
    assert jobs.started() == expected


@one_store
def test_skipping_a_retry_leaves_the_dead_letter_of_its_key_alone(open_jobs):
    jobs = open_jobs()
    jobs.errors.update(a=ValueError(), b=OSError())
    jobs.send("a b c d")
    jobs.drain()
    jobs.operator.skip(jobs.ids["b"])
    jobs.wake()
    assert jobs.started() == "c"
    assert [hold.letter for hold in jobs.flow.holds.read()] == [jobs.letter()]


@one_store
def test_a_key_stands_still_only_if_all_its_turns_do(open_jobs):
    jobs = open_jobs()
    jobs.errors["a"] = ValueError()
    jobs.send("a b c")
    jobs.deliver()
    assert read_held_keys(jobs.plan).key_count == 0
    jobs.drain()
    assert [key.wait.task_id for key in read_held_keys(jobs.plan).sample] == [jobs.ids["a"]]


@one_store
def test_the_number_of_turns_can_be_overridden(open_jobs, monkeypatch):
    monkeypatch.setattr("celeriac.control.policies.limits.READ_EVERY_S", 0)
    jobs = open_jobs()
    jobs.send("a b c d e")
    jobs.drain()
    jobs.operator.set_limit("job", key="acme", concurrency=3)
    assert jobs.started() == "a b c"
    jobs.operator.set_limit("job", key="acme", concurrency=1)
    assert jobs.finish("a") == jobs.finish("b") == "a b c"
    assert jobs.finish("c") == "a b c d"


@one_store
def test_parents_that_hold_every_turn_of_their_children_fail_instead_of_waiting(open_jobs):
    jobs = open_jobs()

    @jobs.task(policy=Policy(concurrency=2, ordered=True, dead_letter=False))
    def tree(depth):
        return depth and celeriac.call("child", tree.s(depth - 1))

    alone = tree.delay(1)
    jobs.drain()
    assert alone.successful()
    first, second = tree.delay(1), tree.delay(1)
    jobs.drain()
    assert "would wait for ever" in str(first.result)
    assert second.ready()


@one_store
def test_a_delay_is_refused_unless_it_belongs_to_a_later_step(open_jobs):
    jobs = open_jobs()
    with pytest.raises(FlowError, match="FLOW-580"):
        jobs.send("a", countdown=60)
    with pytest.raises(FlowError, match="FLOW-580"):
        jobs.app.send_task("job", ("b",), {"tenant": "acme"}, countdown=60)
    chain(jobs.task(lambda: None).si(), jobs.job.si("c").set(countdown=60)).delay()
    assert jobs.started() == ""
    jobs.wake()
    assert jobs.started() == "c"


@every_store
@pytest.mark.parametrize("policy", [{"concurrency": 1}, {"limit": "api"}], ids=["own", "shared"])
def test_nothing_runs_while_a_call_with_a_limit_of_one_is_suspended(open_jobs, policy):
    jobs = open_jobs(Policy(retry=RETRY, **policy), limits={"api": SharedLimit(concurrency=1)})
    jobs.errors["retry"] = OSError()
    jobs.send("retry first")
    jobs.send("delayed", countdown=3600)
    assert jobs.started() == "first"
    jobs.app.send_task("job", ("named",))
    jobs.wake()
    with suppress(NotNow):
        jobs.job.apply(("inline",))
    assert jobs.started() == "first"
    assert jobs.finish("first") == "first retry"


@every_store
def test_a_turn_ends_although_an_outage_has_delayed_the_release_of_its_permit(open_jobs):
    jobs = open_jobs()

    @jobs.task(policy=Policy(concurrency=1, ordered=True))
    def quick(name):
        jobs.note(name)

    quick.delay("a"), quick.delay("b")
    late = []
    outage = CoordinationUnavailable("COORD-006", "down")
    with (
        patch.object(jobs.flow.dispatcher, "release_permits", side_effect=outage),
        patch.object(PermitReleaser, "retry_later", lambda _, release: late.append(release)),
    ):
        jobs.deliver()
    assert jobs.started() == "a"
    for release in late:
        release()
    assert jobs.started() == "a b"
