"""The consuming side of an SQS channel: receivers, leases and acknowledgements."""

from __future__ import annotations

import binascii
import time
from collections.abc import Callable
from typing import Any

from kombu.transport import virtual

from celeriac.events import emit
from celeriac.transports.payload import MalformedEnvelope, decode_envelope, to_dead_letter
from celeriac.transports.sqs.leases import LEASE_S, VisibilityTimeoutRenewer
from celeriac.transports.sqs.queues import PublishingChannel, visibility_timeout_until_eta
from celeriac.transports.sqs.receiving import LONG_POLL_S, QueuePollingThread


class Channel(PublishingChannel):
    """A channel that receives in background threads. Its transport delivers the messages in the consumer's thread."""

    default_wait_time_seconds = LONG_POLL_S

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._receivers: dict[str, QueuePollingThread] = {}
        self._stopped_receivers: list[QueuePollingThread] = []
        # Clients by queue URL. The threads use these, because their last call may outlive the connection.
        self._clients: dict[str, Any] = {}
        self._leases = VisibilityTimeoutRenewer(
            self._clients.__getitem__,
            lambda: self.qos.prefetch_count,
            int(self.transport_options.get("lease", LEASE_S)),
        )

    # Consuming.

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[..., Any], consumer_tag: str, **kwargs: Any
    ) -> None:
        # Bypass kombu's SQS channel, which would start polling from the event loop.
        virtual.Channel.basic_consume(self, queue, no_ack, callback, consumer_tag, **kwargs)
        if queue not in self._receivers:
            self._queue_url(queue)
            self._receivers[queue] = QueuePollingThread(
                queue,
                url=lambda: self._queue_url(queue),
                receive=lambda url, count, wait_s: self._receive_from_sqs(
                    url, count, wait_s, is_leased=not no_ack
                ),
                take=lambda url, message: self._deliver_or_hide_until_due(
                    url, queue, message, is_leased=not no_ack
                ),
                leases=None if no_ack else self._leases,
                wait_s=int(self.wait_time_seconds),
            )

    def basic_cancel(self, consumer_tag: str) -> None:
        queue = self.queue_of_consumer_tag(consumer_tag)
        virtual.Channel.basic_cancel(self, consumer_tag)
        if queue is not None and queue not in self.consumed_queue_names:
            receiver = self._receivers.pop(queue, None)
            if receiver is not None:
                receiver.stop()
                self._stopped_receivers.append(receiver)

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._leases.notify_prefetch_limit_changed()

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        url = self._queue_url(queue)
        for message in self._receive_from_sqs(url, 1, 0, is_leased=not no_ack):
            payload = self._to_kombu_payload(url, queue, message, is_leased=not no_ack)
            if payload is not None:
                if not no_ack:
                    self._leases.start_renewing(url, [message["ReceiptHandle"]])
                kombu_message = self.Message(payload, channel=self)
                if not no_ack:
                    self.qos.append(kombu_message, kombu_message.delivery_tag)
                return kombu_message
        return None

    def close(self) -> None:
        """Requeue the unacknowledged messages. This can block until the current long poll ends."""
        if self.closed:
            return
        receivers = [*self._receivers.values(), *self._stopped_receivers]
        for receiver in receivers:
            receiver.stop()
        for receiver in receivers:
            receiver.join()
        self.connection.requeue_undelivered_of_channel(self)
        super().close()
        self._leases.close()

    # Acknowledging.

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        url = self._queue_url_of_delivery_tag(delivery_tag)
        if url is not None:
            self._leases.delete_message(url, delivery_tag)
            self.qos.ack(delivery_tag)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        url = self._queue_url_of_delivery_tag(delivery_tag)
        if url is None:
            return
        queue = self.qos.get(delivery_tag).delivery_info.get("routing_key")
        if requeue:
            self.return_to_queue(url, delivery_tag)
        elif self.qos.is_backoff_task(delivery_tag) or self.has_dead_letter_queue(queue, url):
            # The app's backoff policy or the queue's own dead-letter queue handles this message.
            self._leases.stop_renewing(delivery_tag)
            self.qos.reject(delivery_tag)
            return
        else:
            self._leases.delete_message(url, delivery_tag)
        self.qos.ack(delivery_tag)

    def return_to_queue(self, url: str, handle: str) -> None:
        """Make a message visible to other consumers immediately."""
        self._leases.make_visible_after_delay(url, handle, 0)

    def requeue_message(self, message: Any) -> None:
        self.return_to_queue(message.delivery_info["sqs_queue"], message.delivery_tag)

    def _queue_url_of_delivery_tag(self, delivery_tag: str) -> str | None:
        try:
            return str(self.qos.get(delivery_tag).delivery_info["sqs_queue"])
        except KeyError:
            return None

    # Called in the receiver threads.

    def _queue_url(self, queue: str) -> str:
        url = self._new_queue(queue)
        if url not in self._clients:
            self._clients[url] = self.sqs(queue=self.canonical_queue_name(queue))
        return url

    def _receive_from_sqs(
        self, url: str, count: int, wait_s: int, *, is_leased: bool
    ) -> list[dict[str, Any]]:
        found = self._clients[url].receive_message(
            QueueUrl=url,
            MaxNumberOfMessages=count,
            WaitTimeSeconds=wait_s,
            VisibilityTimeout=self._leases.lease_s,
            MessageSystemAttributeNames=["ApproximateReceiveCount"],
        )
        messages: list[dict[str, Any]] = found.get("Messages", [])
        if not is_leased:
            for message in messages:
                self._leases.delete_message(url, message["ReceiptHandle"])
        return messages

    def _deliver_or_hide_until_due(
        self, url: str, queue: str, message: dict[str, Any], *, is_leased: bool
    ) -> None:
        """Pass a message to the consumer. If it is not due soon, hide it until it is, within the limit of SQS."""
        payload = self._to_kombu_payload(url, queue, message, is_leased=is_leased)
        if payload is None:
            return
        invisible_s = visibility_timeout_until_eta(payload["headers"]) if is_leased else None
        if invisible_s is not None:
            self._leases.make_visible_after_delay(url, message["ReceiptHandle"], invisible_s)
        else:
            self.connection.enqueue_delivery(self, queue, payload)

    def _to_kombu_payload(
        self, url: str, queue: str, message: dict[str, Any], *, is_leased: bool
    ) -> dict[str, Any] | None:
        """Convert an SQS message to a kombu payload. If it is malformed, dead-letter it and return None."""
        raw = self.decode_optional_base64_body(message["Body"])
        handle = message["ReceiptHandle"]
        try:
            payload = self._decode_envelope(raw)
        except MalformedEnvelope as error:
            if is_leased:
                self._dead_letter(queue, raw, message["MessageId"], str(error))
                self._leases.delete_message(url, handle)
            return None
        properties = payload["properties"]
        properties["delivery_tag"] = handle
        properties["delivery_info"]["queue"] = queue
        if is_leased:
            receives = int(message.get("Attributes", {}).get("ApproximateReceiveCount", 1))
            sqs_message = {"ReceiptHandle": handle, "Attributes": {"ApproximateReceiveCount": str(receives)}}
            properties["delivery_info"] |= {
                "sqs_message": sqs_message,
                "sqs_queue": url,
                "redelivered": receives > 1,
            }
        return payload

    def _decode_envelope(self, raw: bytes) -> dict[str, Any]:
        """Decode an envelope and validate the fields that kombu relies on.

        Raises:
            MalformedEnvelope: For any invalid input.
        """
        payload = decode_envelope(raw)
        properties = payload["properties"]
        if not isinstance(properties.setdefault("delivery_info", {}), dict):
            raise MalformedEnvelope('"delivery_info" is no object')
        try:
            self.decode_body(payload.get("body"), properties.get("body_encoding"))
        except (binascii.Error, AttributeError, TypeError, ValueError) as error:
            raise MalformedEnvelope(f"the body cannot be decoded: {error}") from error
        return payload

    def _dead_letter(self, queue: str, raw: bytes, message_id: str, why: str) -> None:
        dead_letter_queue = self.transport_options.get("letters_queue", "celeriac.dead")
        letter_payload, body, _ = to_dead_letter(
            None,
            raw,
            named_after=message_id,
            reason="malformed",
            why=why,
            queue=queue,
            deliveries=0,
            now=time.time(),
        )
        letter = self.prepare_message(
            body,
            content_type=letter_payload["content-type"],
            content_encoding=letter_payload["content-encoding"],
            headers=letter_payload["headers"],
        )
        self.basic_publish(letter, "", dead_letter_queue)
        emit("broker", "broker.set_aside", queue=queue, reason=why)
