"""The dead-letter handler is accepted work: it is sent once for each letter, whatever is in its way."""

from contextlib import closing
from unittest.mock import Mock

import pytest
from kombu.exceptions import OperationalError

from celeriac import Policy, Queue
from celeriac.control.deadletters.service import DeadLetterService
from celeriac.deadletters.handler import HandlerQueue
from celeriac.errors import BrokerError, QueueFull
from celeriac.plan import Letters
from celeriac.records import Letter
from celeriac.runtime import System
from faults.failing import failing
from support.messages import take_all


@pytest.fixture
def shop(make_shop):
    queues = {"default": Queue(), "tickets": Queue(max_length=1, when_full="reject")}
    shop = make_shop(None, Policy(queue="tickets"), queues=queues, letters=Letters(handler="b"))
    shop.failed = [shop.a.delay(order, fails=True).id for order in range(3)]
    shop.work()
    with closing(DeadLetterService(System.loaded(shop.plan, shop.app))) as shop.letters:
        yield shop


def handled(shop):
    return [message.payload[0][0] for message in take_all(shop.app, "tickets")]


def test_a_full_queue_accepts_the_handler(shop):
    shop.letters.record_queued_letters()
    assert handled(shop) == shop.failed


def test_a_recorder_keeps_the_letters_of_refused_handlers_until_there_is_room(shop, monkeypatch):
    monkeypatch.setattr("celeriac.deadletters.handler._RETRY_EVERY_S", 0.0)
    handlers = HandlerQueue(shop.app)
    messages = [Mock(), Mock()]
    for task_id, message in zip(shop.failed, messages, strict=False):
        handlers.add(
            Letter(id=task_id, task_id=task_id, reason="failed", queue="", died_at=0, body=b""), message
        )
    with failing(shop.app, "send_task", QueueFull("SEND-005", "full", queue="tickets"), spared=(0,)):
        handlers.send(may_wait=True)
    assert [(message.ack.called, handlers.holds(message)) for message in messages] == [
        (True, False),
        (False, True),
    ]
    handlers.send(may_wait=True)
    assert (handled(shop), messages[1].ack.called) == (shop.failed[:2], True)


def test_a_letter_stays_in_its_queue_until_its_handler_has_been_sent(shop):
    with failing(shop.app, "send_task", OperationalError("down"), spared=(0,)), pytest.raises(BrokerError):
        shop.letters.record_queued_letters()
    shop.letters.record_queued_letters()
    assert handled(shop) == shop.failed
