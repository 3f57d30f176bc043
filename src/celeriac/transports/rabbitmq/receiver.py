"""What a consuming process does for RabbitMQ, which neither delays tasks nor counts crashes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

from celery.utils.log import get_logger
from kombu.entity import Queue

from celeriac.compat.kombu import queue_of_delivery
from celeriac.events import emit
from celeriac.transports.driver import Receiver
from celeriac.transports.rabbitmq.crashes import FirstRunCounter, RabbitMQCrashCounter, may_have_crashed
from celeriac.transports.rabbitmq.delays import DELIVERY_COUNT, RabbitMQTaskDelayer, republish_message_copy

_RENEW_BACKOFF_S = 60.0

logger = get_logger(__name__)


class RabbitMQReceiver(Receiver):
    """Returns early tasks to the delay queues, and counts the crashes of redelivered tasks."""

    def __init__(self, app: Any, publish: Callable[..., None], management_url: str | None) -> None:
        self.delays = RabbitMQTaskDelayer(
            app.connection_for_write,
            publish,
            lambda: app.conf.broker_native_delayed_delivery_queue_type,
            management_url,
        )
        self._crashes = RabbitMQCrashCounter(app.connection_for_write)
        self._publish = publish
        self._renew_after = 0.0

    def start(self, queues: Callable[[], Iterable[Queue]]) -> None:
        self.delays.start_preventing_queue_expiry(queues)

    def stop(self) -> None:
        self.delays.stop_preventing_queue_expiry()

    def accept(self, message: Any, consumer: Any) -> bool:
        queue = queue_of_delivery(consumer.task_consumer, message)
        if queue is None:
            # It arrived while this worker was cancelling the queue's consumer. Leave it to the other workers.
            message.reject_log_error(logger, consumer.connection_errors, requeue=True)
            return False
        if self.delays.republish_if_not_due(message, queue):
            return False
        if may_have_crashed(message):
            message.delivery_info["deliveries"] = self._crashes.count(message)
        self.attach_crash_counter(message)
        return True

    def attach_crash_counter(self, message: Any) -> None:
        if message.delivery_info.get("redelivered"):
            message.deaths = self._crashes if may_have_crashed(message) else FirstRunCounter()

    def renew(self, message: Any, queue: str) -> bool:
        # Each attempt to record a letter while the database is unavailable counts towards a quorum queue's delivery
        # limit, and the limit of an existing queue cannot be changed over AMQP.
        is_counted = message.delivery_info.get("redelivered") and message.headers.get(DELIVERY_COUNT)
        if not is_counted or time.monotonic() < self._renew_after:
            return False
        try:
            republish_message_copy(self._publish, message, queue)
        except Exception as error:  # Recording the letter is still possible, and makes the limit irrelevant.
            emit("deadletters", "rabbitmq.not_renewed", queue=queue, error=error)
            self._renew_after = time.monotonic() + _RENEW_BACKOFF_S
            return False
        message.ack()
        return True
