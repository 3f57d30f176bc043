"""The kombu transport of a slot that receives its messages from the parent's `Dispatcher`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from kombu.transport import base

from celeriac.errors import BrokerUnavailable
from celeriac.executors.processes.message_copy import restore_message
from celeriac.executors.processes.task_socket import REPORT_SIZE, Claims, Report, TaskSocket
from celeriac.transports.driver import Receiver, TransportExtensions
from celeriac.transports.lease import UPKEEP_INTERVAL_S
from celeriac.transports.unacked import (
    ACK_BATCH_WINDOW_S,
    AckingChannel,
    UnackedMessageTracker,
    load_pre_ack_buffer,
)


class DispatchedReceiver(Receiver):
    """Stands in for the parent's `receiver`, which has already accepted the messages."""

    def __init__(self, receiver: Receiver) -> None:
        self._receiver = receiver

    def may_have_run(self, message: Any) -> bool:
        return self._receiver.may_have_run(message)


class _Tracker(UnackedMessageTracker):
    channel: Channel

    def request_ack_flush(self) -> None:
        self.write_acks()
        self.channel.report(is_urgent=True)


class Channel(AckingChannel, base.StdChannel):
    """Takes one message at a time from the parent, and reports acknowledgements in batches.

    Attributes:
        consumer: Celery's task consumer. It receives every message, because only the parent knows the current queues.
    """

    has_thread_safe_acks = True

    def __init__(self, connection: Transport, options: dict[str, Any]) -> None:
        self.connection = connection
        self.consumer: Any = None
        self.qos = _Tracker(self)
        self.qos.waits_for_end_of_delivery = True
        self._socket: TaskSocket = options["task_socket"]
        self._claims: Claims = options["claims"]
        self._slot: int = options["slot"]
        self._before_acks = load_pre_ack_buffer(options)
        self._discarded: set[int] = set()
        self._busy_s = 0.0
        self._is_delivering = self._is_stopped = self._is_closed = False
        self._before_acks.begin()

    def register_with_event_loop(self, loop: Any) -> None:
        loop.add_reader(self._socket.slot_end.fileno(), self._deliver_available)
        # Acknowledgements stay buffered while their results cannot be stored.
        loop.call_repeatedly(UPKEEP_INTERVAL_S, self.qos.write_acks)

    def stop_delivering(self) -> None:
        """Take no more messages, because the process is about to exit. Any thread may call this."""
        self._is_stopped = True

    def pause_deliveries(self, *, is_paused: bool) -> bool:
        """Do nothing, because the parent pauses for all slots."""
        return True

    def _deliver_available(self) -> None:
        now = time.monotonic()
        until, self._is_delivering = now + ACK_BATCH_WINDOW_S, True
        try:
            while now < until and not self._is_stopped and (offer := self._socket.take(self._claims)):
                message = restore_message(offer[1], self, offer[0])
                message.accept = self.consumer.accept
                self.qos.append(message, message.delivery_tag)
                self.consumer.on_message(message)
                started_at, now = now, time.monotonic()
                self._busy_s += now - started_at
        finally:
            self._is_delivering = False
        self.qos.write_acks()

    def report(self, **fields: Any) -> None:
        """Send the parent a `Report` with these fields."""
        try:
            self._socket.report(Report(self._slot, **fields))
        except OSError as error:
            raise BrokerUnavailable(
                "BROKER-663",
                f"a slot cannot reach its worker's main process: {error}.",
                fix="check that the host has free memory",
            ) from error

    def _report_messages(self, field: str, numbers: Sequence[int], **others: Any) -> None:
        for start in range(0, len(numbers), REPORT_SIZE):
            part = numbers[start : start + REPORT_SIZE]
            self.report(**{field: part}, **others)
            self._claims.release(part)

    # kombu's channel. The parent declares and consumes.

    def _do_nothing(self, *_: Any, **__: Any) -> None: ...

    exchange_declare = queue_declare = queue_bind = basic_consume = basic_cancel = _do_nothing

    def basic_qos(self, prefetch_size: int, prefetch_count: int, apply_global: bool) -> None:
        self.report(prefetch_count=prefetch_count)

    def basic_ack(self, delivery_tag: Any, multiple: bool = False) -> None:
        self.qos.ack(delivery_tag)

    def basic_reject(self, delivery_tag: Any, requeue: bool = False) -> None:
        if not requeue:
            self._discarded.add(delivery_tag)
        self.qos.reject(delivery_tag, requeue=requeue)

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = self._is_stopped = True
            self.qos.restore_unacked_once()
            self._before_acks.end()

    # `AckingChannel`.

    def held_message_for_tag(self, number: int) -> int:
        return number

    def remove_acked(self, acked: list[int]) -> int:
        total = len(acked)
        if discarded := self._discarded.intersection(acked):
            self._report_messages("discarded", sorted(discarded))
            self._discarded -= discarded
            acked = [number for number in acked if number not in discarded]
        busy_s, self._busy_s = self._busy_s, 0.0
        self._report_messages("acked", acked, busy_s=busy_s)
        return total

    def requeue_rejected(self, number: int) -> None:
        self._report_messages("requeued", [number])

    def return_to_queue(self, held: list[int]) -> None:
        self._report_messages("returned", held)

    def flush_results_before_acks(self) -> None:
        self._before_acks.flush()

    def is_in_delivery_loop(self) -> bool:
        return self._is_delivering

    def wake(self) -> None:
        """Do nothing, because an acknowledgement from outside the delivery loop is sent at once."""


class Transport(TransportExtensions, base.Transport):
    """A connection to the parent. Its options are `task_socket`, `claims`, `slot` and `before_acks`."""

    driver_type = driver_name = "celeriac-dispatched"
    implements = base.Transport.implements.extend(asynchronous=True)
    # kombu calls `as_uri` only if this is set.
    can_parse_url = True

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the name that Celery logs for this connection."""
        return "the main process"

    def establish_connection(self) -> Any:
        client: Any = self.client
        self._channel = Channel(self, client.transport_options)
        return self

    def create_channel(self, connection: Any) -> Any:
        return self._channel

    def close_connection(self, connection: Any) -> None:
        self._channel.close()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._channel.register_with_event_loop(loop)
