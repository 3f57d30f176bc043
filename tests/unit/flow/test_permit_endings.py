"""When a worker stops holding a permit or a reservation, and how long it trusts a renewal."""

from types import SimpleNamespace

import pytest

from applications.inline_shop import MakeShop
from celeriac import Policy
from celeriac.coordination.permits import ConcurrencyPermitRequest
from celeriac.errors import NotNow
from celeriac.flow.permits import leases
from celeriac.message import TaskMessage
from support.messages import take_all

pytestmark = pytest.mark.typical

ONE_AT_A_TIME = Policy(concurrency=1)


@pytest.mark.parametrize("fails", [False, True])
def test_permit_is_no_longer_renewed_when_its_task_has_ended(make_shop: MakeShop, fails: bool) -> None:
    shop = make_shop(tasks={"count_permits": ONE_AT_A_TIME})

    def count_permits() -> None:
        shop.ran.append(len(shop.flow.leases.seconds_left()))
        if fails:
            raise ValueError("no")

    shop.task(count_permits).delay()
    assert shop.work() == [1]
    assert shop.flow.leases.seconds_left() == {}


def test_slow_renewal_does_not_extend_the_time_for_which_a_permit_is_trusted(
    make_shop: MakeShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    context, clock = make_shop().flow.context, SimpleNamespace(now=1000.0)
    monkeypatch.setattr(leases, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(leases.BackgroundLoop, "start", lambda _: None)
    store = SimpleNamespace(acquire=context.permits.acquire)
    held = leases.HeldPermitLeases(SimpleNamespace(permits=store), pytest.fail)

    def renew_with_late_reply(*args):
        renewed = context.permits.renew(*args)
        clock.now += 12
        return renewed

    store.renew = renew_with_late_reply
    assert held.acquire(ConcurrencyPermitRequest("limit", 1, "task", 1), "task", leases.new_run_id()).permit
    clock.now += 10
    held._renew_permits()
    assert list(held.seconds_left().values()) == [leases.validity_s() - 12]


def test_task_that_must_wait_gives_up_the_reservation_that_it_has_not_used(make_shop: MakeShop) -> None:
    shop = make_shop(ONE_AT_A_TIME)
    first = shop.a.delay("first")
    (received,) = take_all(shop.app)
    message = TaskMessage(headers=received.headers)
    (limit,) = message.reserved
    permits = shop.flow.context.permits
    assert permits.running_and_reserved_tickets(limit) == [first.id]
    message.after = ["unfinished"]
    with pytest.raises(NotNow), shop.flow.apply_limits_to_task_run(ONE_AT_A_TIME, message):
        pytest.fail("it ran before its dependency")
    assert permits.running_and_reserved_tickets(limit) == []
    shop.a.delay("second")
    assert shop.blocked() == []
    assert shop.work() == ["second"]


@pytest.mark.parametrize("capacity", [1, 2])
def test_redelivered_task_frees_the_permit_of_its_dead_run(
    make_shop: MakeShop, monkeypatch, capacity: int
) -> None:
    flow = make_shop().flow
    monkeypatch.setattr(leases.BackgroundLoop, "start", lambda _: None)
    monkeypatch.setattr(leases, "lease_holder_may_be_alive", lambda run: run != "dead")
    limit = flow.context.names.permit_queue_name("task", "a")
    applicant = ConcurrencyPermitRequest(limit, capacity, "task", 1)
    dead = flow.context.permits.acquire(applicant, "dead", leases.LEASE).permit
    again = flow.leases.acquire(applicant, "task", "again").permit
    assert flow.context.permits.renew([dead, again], leases.LEASE) == [False, True]


@pytest.mark.parametrize("key", ["", "acme", "a:b:", ":", "!"])
@pytest.mark.parametrize("is_ordered", [False, True])
def test_name_of_a_run_keeps_its_key_and_its_order(key: str, is_ordered: bool) -> None:
    name = leases.new_run_id(key, is_ordered=is_ordered)
    run = leases.RunId.parse(name)
    assert (run.key, run.is_ordered, str(run)) == (key, is_ordered, name)


def test_key_that_is_not_valid_unicode_is_limited_like_any_other(make_shop: MakeShop) -> None:
    shop = make_shop(tasks={"convert": Policy(concurrency=1, key="path")})

    def convert(path: str) -> None:
        shop.ran.append(path)

    task, paths = shop.task(convert), ["caf\udce9", "caf\udce8", "caf\udce9"]
    for path in paths:
        task.delay(path)
    assert len(shop.blocked()) == 1
    assert shop.work() == paths
