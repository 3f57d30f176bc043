"""The kombu transport of the SQS broker, which delivers received messages in the consumer's thread."""

import threading
from collections import deque
from typing import Any

from kombu.connection import Connection
from kombu.transport.base import Transport as BaseTransport
from kombu.transport.SQS import Transport as KombuTransport

from celeriac.errors import BrokerUnavailable
from celeriac.internals.transports import consumer_callback_for_queue
from celeriac.plan.brokers import SQS
from celeriac.system.waker import EventLoopWaker
from celeriac.transports.driver import ReceivingWorker
from celeriac.transports.payload import KombuPayload
from celeriac.transports.sqs.channel import Channel as SqsChannel
from celeriac.transports.sqs.errors import FAILURES
from celeriac.transports.transport import EventLoopTransport, Sources


class Transport(EventLoopTransport, KombuTransport):
    """The transport for `sqs://`.

    It accepts these transport options in addition to kombu's:

    - `lease`: The visibility timeout in seconds, which is renewed while a message is held. Defaults to 60.
    - `letters_queue`: The dead-letter queue. Defaults to "celeriac.dead".
    - `keeps_events`: Send task events to the queue "celeriac.events", which the recorder consumes.
    """

    capabilities = SQS
    Channel = SqsChannel
    connection_errors = (*KombuTransport.connection_errors, BrokerUnavailable)
    channel_errors = (*KombuTransport.channel_errors, *FAILURES)

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self._arrived: deque[tuple[SqsChannel, str, KombuPayload]] = deque()
        self._waker: EventLoopWaker | None = None
        self._lock = threading.Lock()
        self._serves_worker = False
        self._has_started_consuming = False

    def prepare_worker(self, consumer: ReceivingWorker) -> None:
        self._serves_worker = True

    @property
    def must_not_block(self) -> bool:
        """Whether messages are settled from a worker's loop, which also writes its heartbeat."""
        return self._serves_worker or bool(self.loop_thread)

    @property
    def reaches_server(self) -> bool:
        return all(channel.reaches_server for channel in list(self.channels))

    @property
    def unavailable_queues(self) -> list[str]:
        return list(self._queue_problems())

    @property
    def not_ready_reason(self) -> str:
        if self._serves_worker and not self._has_started_consuming:
            return "starting to consume"
        problems = self._queue_problems().items()
        return "; ".join(f'cannot consume from queue "{queue}": {problem}' for queue, problem in problems)

    def _queue_problems(self) -> dict[str, str]:
        return {
            queue: problem
            for channel in list(self.channels)
            for queue, problem in channel.queue_problems().items()
        }

    @property
    def undelivered_count(self) -> int:
        """The number of received messages that the consumer has yet to see."""
        return len(self._arrived)

    def enqueue_delivery(self, channel: SqsChannel, queue: str, payload: KombuPayload) -> None:
        """Queue a message for delivery to the consumer. Any thread may call this."""
        self._arrived.append((channel, queue, payload))
        self._request_immediate_iteration()

    def requeue_undelivered_of_channel(self, channel: SqsChannel) -> None:
        """Requeue the messages that a channel has received but not delivered to its consumer."""
        # Rotate the deque one item at a time, because other channels' receivers are still appending.
        for _ in range(len(self._arrived)):
            arrived = self._arrived.popleft()
            if arrived[0] is channel:
                channel.return_undelivered(arrived[2]["properties"]["delivery_tag"])
            else:
                self._arrived.append(arrived)

    def _deliver_available_messages(self) -> int:
        self._has_started_consuming = True
        count = 0
        while self._arrived:
            channel, queue, payload = self._arrived.popleft()
            if (consumer := consumer_callback_for_queue(self, queue)) is not None:
                consumer(payload)
                count += 1
            else:
                channel.return_undelivered(payload["properties"]["delivery_tag"])
        return count

    def _sources(self) -> Sources:
        with self._lock:
            if self._waker is None:
                self._waker = EventLoopWaker()
            return {self._waker: self._waker.clear}

    def _request_immediate_iteration(self) -> None:
        with self._lock:
            if self._waker is not None:
                self._waker.wake()

    def close_connection(self, connection: BaseTransport) -> None:
        super().close_connection(connection)
        with self._lock:
            waker, self._waker = self._waker, None
        if waker is not None:
            waker.close()
