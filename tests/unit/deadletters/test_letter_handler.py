"""The dead-letter handler is accepted work: it is sent once for each letter, whatever is in its way."""

from contextlib import closing

import pytest
from kombu.exceptions import OperationalError

from celeriac import Policy, Queue
from celeriac.control.deadletters.service import DeadLetterService
from celeriac.errors import BrokerError
from celeriac.plan import Letters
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


def test_a_letter_stays_in_its_queue_until_its_handler_has_been_sent(shop):
    with failing(shop.app, "send_task", OperationalError("down"), spared=(0,)), pytest.raises(BrokerError):
        shop.letters.record_queued_letters()
    shop.letters.record_queued_letters()
    assert handled(shop) == shop.failed
