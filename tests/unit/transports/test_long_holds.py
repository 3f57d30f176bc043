"""A worker records the end of a short task whose acknowledgement the consumer timeout may have dropped."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from celeriac.transports.rabbitmq import long_holds
from celeriac.transports.rabbitmq.deliveries import DeliveryTracker


@pytest.mark.parametrize("times_out", [True, False])
def test_an_end_is_recorded_only_if_the_channel_closes_soon_after_it(monkeypatch, times_out):
    deliveries = DeliveryTracker()
    channel = SimpleNamespace(
        held_deliveries=deliveries.held,
        await_settlement=deliveries.settlements.setdefault,
        take_settlement=deliveries.settlements.pop,
        has_closed_since=deliveries.has_channel_closed_since,
        owner=None,
    )
    holds = long_holds.LongHolds(Mock(), timeout_s=60)
    holds.watch(channel)
    holds._connection = Mock()
    holds._requests = server = Mock()

    def update_at(now):
        monkeypatch.setattr(long_holds, "time", SimpleNamespace(monotonic=lambda: now))
        holds._update()

    deliveries.record_delivery(1, ("long",))
    update_at(0)
    short = deliveries.record_delivery(2, ("short",))
    update_at(58)
    deliveries.remove_delivery(short)
    update_at(59)
    assert not server.queue_delete.called
    if times_out:
        deliveries.invalidate_tags_after_channel_close()
    update_at(65)
    ends = [call for call in server.queue_declare.call_args_list if ".ended." in call.args[0]]
    assert (len(ends), server.queue_delete.call_count) == (times_out, 1)
