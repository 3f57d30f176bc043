"""Tasks that wait for an event or sleep."""

import time
from contextlib import closing

import pytest

import celeriac
from applications.shop import Shop
from celeriac import Policy
from celeriac.control.explaining.why import explain
from celeriac.message import TaskMessage
from celeriac.plan import Security
from celeriac.plan.brokers import SQS
from celeriac.security.encryption import new_key
from celeriac.steps.journals import documents
from celeriac.steps.journals.administration import copy_journals
from celeriac.steps.runs import session

from .helpers import on_one_store

pytestmark = [pytest.mark.typical, pytest.mark.full(on=["cluster", "postgres"])]


def test_receive_takes_each_value_once_whether_it_came_first_or_later(shop, interrupting):
    @shop.task
    def agent():
        return [celeriac.receive("approval", key=7) for _ in range(3)]

    assert shop.tell({"approved": True}) == 0
    result = agent.delay()
    shop.drain()
    explanation = explain(shop.plan, shop.app, result.id)
    assert explanation.sentence == 'agent is waiting for the event "approval" for key 7.'
    assert (shop.tell("other", key=8), shop.tell("second"), result.state) == (0, 1, "STARTED")
    assert shop.tell() == 1
    assert result.get(timeout=60) == [{"approved": True}, "second", None]


@on_one_store
def test_a_value_reaches_all_waiting_tasks_but_not_a_later_call(shop):
    task = shop.task(lambda: shop.note(celeriac.receive("approval", key=7)))
    task.delay(), task.delay()
    shop.drain()
    assert shop.tell("yes") == 2
    task.delay()
    shop.drain()
    assert shop.ran == ["yes", "yes"]
    shop.tell("no")
    assert shop.ran == ["yes", "yes", "no"]


@on_one_store
def test_a_timeout_that_was_handled_stays_a_timeout(shop, eventually):
    @shop.task
    def order():
        try:
            return celeriac.receive("approval", key=7, timeout=0.5)
        except TimeoutError:
            celeriac.sleep(shop.note("expired"), "1h")
            return "expired"

    result = order.delay()
    eventually(lambda: [shop.flow.sweeper.sweep_due_limits(), shop.drain()] and shop.ran)
    shop.tell("late")
    shop.wake()
    shop.drain()
    assert result.get(timeout=60) == "expired"


@on_one_store
@pytest.mark.parametrize(("concurrency", "started"), [(1, [0]), (2, [0, 1, 2])])
def test_a_waiting_task_keeps_only_a_sole_permit(shop, concurrency, started, eventually):
    @shop.task(policy=Policy(concurrency=concurrency))
    def load(number):
        celeriac.step("start", shop.note, number)
        celeriac.receive("approval", key=number)

    results = [load.delay(number) for number in range(3)]
    shop.drain()
    assert shop.ran == started
    for number in range(3):
        shop.tell(key=number)
    eventually(lambda: shop.drain() >= 0 and all(result.successful() for result in results))
    assert shop.ran == [0, 1, 2]


@on_one_store
def test_the_value_of_an_event_is_encrypted_and_is_copied_by_a_move(tmp_path, coordination_url):
    security = Security(encrypt=True, keys=new_key())
    with (
        closing(Shop(tmp_path, coordination_url, security=security)) as old,
        closing(Shop(tmp_path, "sqlite:///new.db", security=security)) as shop,
    ):
        old.tell(("s3cret",))
        [mailbox] = old.flow.store.load_documents(old.flow.store.document_keys("shop/mailboxes/"))
        assert b"s3cret" not in mailbox.value
        copy_journals(old.flow.context, shop.flow.context)
        shop.task(lambda: shop.note(celeriac.receive("approval", key=7))).delay()
        shop.drain()
        assert shop.ran == [("s3cret",)]


@on_one_store
def test_a_long_sleep_is_split_on_a_broker_that_limits_delays(shop, monkeypatch):
    monkeypatch.setattr(session.Session, "broker", SQS)
    result = shop.task(lambda: celeriac.sleep("trial", "5d")).delay()
    for elapsed_days, stage_days in ((0, 3), (3, 2)):
        monkeypatch.setattr(
            documents.JournalStore, "now", lambda _, days=elapsed_days: time.time() + days * 86400
        )
        shop.drain()
        shop.wake()
        message = shop.fetch()
        due_in_s = TaskMessage(headers=message.headers).due_at - time.time()
        assert (round(due_in_s / 86400), result.state) == (stage_days, "STARTED")
        message.requeue()
    shop.drain()
    assert result.state == "SUCCESS"
