"""kombu's SQS channel, with public names for its private hooks, and the features that it lacks before kombu 5.7."""

from __future__ import annotations

from typing import Any

from boto3.session import Session  # type: ignore[import-untyped]
from botocore.exceptions import ClientError
from kombu.transport import SQS as stock  # noqa: N811 - a module

from celeriac.compat.transports import Channel as VirtualChannel


class QoS(stock.QoS):
    """kombu's QoS for SQS."""

    if not hasattr(stock.QoS, "is_backoff_task"):

        def is_backoff_task(self, delivery_tag: str) -> bool:
            """Return whether the queue has a `backoff_policy` for this message's task."""
            _, message, tasks, policy = self._extract_backoff_policy_configuration_and_message(delivery_tag)
            return bool(message and tasks and policy) and (message.headers or {}).get("task") in tasks


class Channel(VirtualChannel, stock.Channel):
    """kombu's channel. Subclasses can override `client_config`, `queue_attributes` and `requeue_message`."""

    QoS = QoS

    def client_config(self, config: Any) -> Any:
        """Return the botocore config for new clients, given kombu's. None selects botocore's defaults."""
        return config

    def _new_boto_client(self, service: Any, *who: Any, config: Any = None, **whom: Any) -> Any:
        whom["config"] = self.client_config(config)
        return super()._new_boto_client(service, *who, **whom)

    if not hasattr(stock.Channel, "_new_boto_client"):

        def new_sqs_client(
            self, region: str, access_key_id: str, secret_access_key: str, session_token: str | None = None
        ) -> Any:
            return Session(access_key_id, secret_access_key, session_token, region).client(
                "sqs",
                config=self.client_config(None),
                endpoint_url=self.endpoint_url,
                use_ssl=self.is_secure is None or self.is_secure,
            )

    if not hasattr(stock.Channel, "_resolve_delay_seconds"):

        def _put(self, queue: str, message: dict[str, Any], **kwargs: Any) -> None:
            properties = message["properties"]
            if "delay_seconds" in properties:
                properties["DelaySeconds"] = properties.pop("delay_seconds")
            super()._put(queue, message, **kwargs)

    def queue_attributes(self, name: str, attributes: dict[str, str]) -> dict[str, str]:
        """Return the attributes with which to create a queue."""
        return attributes

    def _create_queue(self, queue_name: str, attributes: dict[str, str]) -> Any:
        return super()._create_queue(queue_name, self.queue_attributes(queue_name, attributes))

    def requeue_message(self, message: Any) -> None:
        """Requeue a message that is still unacknowledged when the channel closes."""
        super()._restore(message)

    def _restore(self, message: Any, *args: Any, **kwargs: Any) -> None:
        self.requeue_message(message)

    @property
    def cached_queue_urls(self) -> dict[str, str]:
        """kombu's cache of queue URLs, by SQS queue name. Removing an entry forces a new lookup."""
        return self._queue_cache

    def existing_queue_url(self, queue: str) -> str:
        """Return the URL of a queue that exists."""
        return self._resolve_queue_url(queue)

    def has_dead_letter_queue(self, queue: str, url: str) -> bool:
        """Return whether a queue has a redrive policy, with which SQS dead-letters repeatedly received messages."""
        if hasattr(self, "_has_redrive_policy"):
            return self._has_redrive_policy(queue, url)
        try:
            response = self.sqs(queue=queue).get_queue_attributes(
                QueueUrl=url, AttributeNames=["RedrivePolicy"]
            )
        except ClientError:
            # When in doubt, the message must not be deleted.
            return True
        return "RedrivePolicy" in response.get("Attributes", {})

    def decode_optional_base64_body(self, body: Any) -> bytes:
        """Return a message's body without kombu's optional outer base64 encoding."""
        raw: bytes = body.encode() if isinstance(body, str) else body
        decoded: bytes = self._optional_b64_decode(raw)
        try:
            decoded.decode()
        except UnicodeDecodeError:
            # Older versions of kombu also decode text that only happens to be valid base64.
            return raw
        return decoded
