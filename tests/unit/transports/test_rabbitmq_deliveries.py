"""What a channel knows of its messages after its connection was lost."""

from celeriac.transports.rabbitmq.deliveries import DeliveryTracker, RedeliveryKind


def test_redelivery_of_a_finished_task_is_recognized_after_repeated_ack_losses() -> None:
    deliveries = DeliveryTracker()
    deliveries.remove_delivery(deliveries.record_delivery(1, ("ended",)))
    for _ in range(3):
        deliveries.invalidate_tags_after_channel_close()
        assert deliveries.classify_redelivery(1, ("ended",)) is RedeliveryKind.ACKED
        assert deliveries.classify_redelivery(2, ("another",)) is RedeliveryKind.UNKNOWN
