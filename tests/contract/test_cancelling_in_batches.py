"""Cancelling many tasks takes a few requests for each batch, and keeps the rules for single results."""

from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch

import pytest
from celery import chain

from applications.inline_shop import Shop
from celeriac import Operator, Policy


@pytest.fixture
def shop(tmp_path, coordination_url) -> Iterator[Shop]:
    ordered = Policy(key="key", concurrency=1, ordered=True)
    made = Shop(tmp_path, Policy(key="key", concurrency=1), ordered, coordination=coordination_url)
    with made.app, closing(made.flow.context):
        yield made


@pytest.mark.parametrize("name", ["a", "b"], ids=["plain tickets", "aliases"])
def test_cancelling_by_key_does_not_look_for_each_parked_task(shop, name):
    task = getattr(shop, name)
    cancelled = [task.delay(number, "acme") for number in range(12)]
    for number in (20, 21):
        task.delay(number, "bolt")
    permits = type(shop.flow.context.permits)
    with patch.object(permits, "find_parked_task", side_effect=AssertionError("it counts the tasks ahead")):
        assert Operator(shop.app).cancel_matching(name, key="acme").count == 12
    assert {result.state for result in cancelled} == {"REVOKED"}
    assert shop.work() == [20, 21]


@pytest.mark.parametrize("coordination_url", ["sqlite"], indirect=True)
def test_one_write_revokes_lone_tasks_and_keeps_a_success(shop):
    backend = shop.app.backend
    done, *waiting = (shop.a.delay(number, str(number)) for number in range(5))
    ignored = shop.a.apply_async((5, "5"), ignore_result=True)
    backend.store_result(done.id, 1, "SUCCESS")
    with patch.object(backend, "write", wraps=backend.write) as write:
        Operator(shop.app).cancel_matching("a")
    revoking = [call.args[0] for call in write.call_args_list if call.args[0][0].state == "REVOKED"]
    assert list(map(len, revoking)) == [5]
    states = [backend.get_state(result.id) for result in (done, *waiting, ignored)]
    assert states == ["SUCCESS", *["REVOKED"] * 4, "PENDING"]


@pytest.mark.parametrize("coordination_url", ["sqlite"], indirect=True)
def test_the_later_steps_of_a_chain_in_a_batch_are_revoked(shop):
    shop.a.delay(0, "0")
    last = chain(shop.a.si(1, "1"), shop.a.si(2, "2")).delay()
    Operator(shop.app).cancel_matching("a")
    assert (last.parent.state, last.state) == ("REVOKED", "REVOKED")
