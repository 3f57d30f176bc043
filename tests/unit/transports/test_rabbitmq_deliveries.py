"""What a channel knows of its messages after its connection was lost."""

from __future__ import annotations

from celeriac.transports.rabbitmq.deliveries import Deliveries


def test_the_copy_of_an_ended_task_is_known_however_often_its_ack_is_lost() -> None:
    deliveries = Deliveries()
    deliveries.end(deliveries.take(1, ("ended",)))
    for _ in range(3):
        deliveries.begin_anew()
        assert deliveries.is_copy(1, ("ended",)) is None
        assert deliveries.is_copy(2, ("another",)) is False
