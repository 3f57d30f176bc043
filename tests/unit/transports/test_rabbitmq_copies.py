"""Messages that were read ahead are copied in batches that the connection can confirm in time."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from celeriac.transports.rabbitmq import receiver


class Delivery:
    def __init__(self) -> None:
        self.headers, self.delivery_info, self.properties, self.acknowledged = {}, {}, {}, False
        self.channel = Mock(is_requeued=lambda _: False)

    def ack(self) -> None:
        self.acknowledged = True


@pytest.mark.parametrize(("seconds_per_copy", "expected"), [(0.001, [1, 4, 16, 64, 15]), (1.0, [1] * 5)])
def test_batches_grow_only_on_a_quick_connection(monkeypatch, seconds_per_copy, expected):
    sizes = []
    monkeypatch.setattr(receiver, "time", SimpleNamespace(monotonic=lambda: sum(sizes) * seconds_per_copy))
    monkeypatch.setattr(receiver, "copy_ahead_of_equals", lambda message: message)
    app = Mock(conf=Mock(broker_transport_options={}))
    rabbitmq = receiver.RabbitMQReceiver(app, lambda copies: sizes.append(len(copies)), None)
    messages = [Delivery() for _ in range(100)]
    assert rabbitmq.requeue_read_ahead(messages) == messages[sum(expected) :]
    assert sizes == expected
