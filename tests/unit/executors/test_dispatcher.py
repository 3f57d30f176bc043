"""The dispatcher, with a real socket and a slot that the test plays."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

from kombu.message import Message

from celeriac.executors.processes.dispatcher import Dispatcher
from celeriac.executors.processes.rate_limits import SharedRateLimitFile
from celeriac.executors.processes.task_socket import Claims, Report


def test_message_that_a_slot_acknowledged_just_before_it_died_is_not_recovered():
    slot, channel = SimpleNamespace(number=1, claims=Claims()), Mock(no_ack_consumers=())
    dispatcher = Dispatcher(lambda: [slot], SharedRateLimitFile())
    dispatcher._consumer = Mock(disable_rate_limits=True, task_buckets={})
    dispatcher.add(Message(b"", 7, delivery_info={"consumer_tag": "jobs"}, channel=channel))
    number, _ = dispatcher.socket.take(slot.claims)
    dispatcher.socket.report(Report(slot.number, acked=[number]))
    assert dispatcher.take_over(slot) == {}
    channel.basic_ack.assert_called_once_with(7)
