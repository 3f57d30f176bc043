"""The publishing side of an SQS channel: kombu's channel with coded errors and support for delays."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from botocore.config import Config
from kombu.transport.virtual.exchange import TopicExchange

from celeriac import wire
from celeriac.compat import sqs_transport as stock
from celeriac.errors import BrokerError
from celeriac.transports.driver import ChannelExtensions
from celeriac.transports.payload import eta_if_in_future
from celeriac.transports.sqs.errors import FAILURES, is_missing_queue, to_broker_error

#: The longest delay that SQS accepts for a new message.
LONGEST_DELAY_S = 900
#: The longest that a received message can stay invisible: the SQS limit of 12 hours, minus a margin for the call.
MAX_VISIBILITY_TIMEOUT_S = 12 * 3600 - 60
#: The longest retention period in SQS, counted from sending. Queues created by this channel use it.
MAX_RETENTION_S = 14 * 24 * 3600
#: The shortest retention period that a queue can have.
MIN_RETENTION_S = 60
#: A task that is due within this time waits in the worker, whose timer has millisecond precision.
DUE_SOON_S = 30.0


def sqs_delay_for_eta(headers: Mapping[str, Any]) -> int | None:
    """Return the SQS delay in whole seconds for a message that is sent now, or None if it needs no delay."""
    return min(int(seconds_until_due(headers)), LONGEST_DELAY_S) or None


def visibility_timeout_until_eta(headers: Mapping[str, Any]) -> int | None:
    """Return how many whole seconds to hide a received message for, or None if it is due soon."""
    due_s = seconds_until_due(headers)
    return min(int(due_s), MAX_VISIBILITY_TIMEOUT_S) if due_s > DUE_SOON_S else None


def seconds_until_due(headers: Mapping[str, Any]) -> float:
    """Return the seconds until a message is due, or 0 if it is due now."""
    now = time.time()
    due = eta_if_in_future(headers, now)
    return 0.0 if due is None else due - now


#: The queue that holds task events for the recorder, because SQS has no topics.
EVENTS_QUEUE = "celeriac.events"
_EVENTS_EXCHANGE = "celeryev"
_EVENTS = "task.#"
#: The retention period of the events queue.
_EVENTS_RETENTION_S = 3600
#: The suffix of Celery's remote control and reply queues.
_MAILBOX = "celery.pidbox"
#: The prefix of the queues on which `celery events` and Flower listen.
_EVENT_QUEUES = "celeryev."
_COUNT_ATTRIBUTES = (
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesDelayed",
    "ApproximateNumberOfMessagesNotVisible",
)


#: Defaults for the transport option `client-config`. botocore's own are five attempts of one minute each. A response
#: that takes longer than a lease would contain messages that other workers have received by then.
_CLIENT = Config(
    connect_timeout=5, read_timeout=30, retries={"total_max_attempts": 2}, max_pool_connections=50
)
#: Transport options in seconds, with the same names as in py-amqp.
_TIMEOUT_OPTIONS = ("connect_timeout", "read_timeout")


class PublishingChannel(ChannelExtensions, stock.Channel):
    """An SQS channel that declares queues and publishes.

    It adds `message_counts` and `events_queue` to kombu's interface.
    """

    events_queue = EVENTS_QUEUE

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        try:
            super().__init__(*args, **kwargs)
        except FAILURES as error:
            raise to_broker_error(error, "sqs") from error
        #: The retention period of each queue, by URL.
        self._retention_s: dict[str, int] = {}

    def _new_queue(self, queue: str, **kwargs: Any) -> str:
        if queue.endswith(_MAILBOX) or queue.startswith(_EVENT_QUEUES):
            raise BrokerError(
                "BROKER-067",
                "remote control does not work on SQS, which has no broadcasts.",
                at="sqs",
                fix="see `celeriac status` for the workers of this host, and stop them with `celeriac drain`",
            )
        try:
            return str(super()._new_queue(queue, **kwargs))
        except FAILURES as error:
            raise to_broker_error(error, queue) from error

    def client_config(self, config: Config | None) -> Config:
        options = self.transport_options
        defaults = _CLIENT
        if bounds := {name: options[name] for name in _TIMEOUT_OPTIONS if name in options}:
            # A caller that sets its own timeouts also does its own retries.
            defaults = defaults.merge(Config(**bounds, retries={"total_max_attempts": 1}))
        defaults = defaults.merge(Config(**(options.get("client-config") or {})))
        return defaults.merge(config) if config else defaults

    def queue_attributes(self, name: str, attributes: dict[str, str]) -> dict[str, str]:
        is_events = name == self.canonical_queue_name(EVENTS_QUEUE)
        # The default of four days is counted from sending, so a task with a longer delay would be lost.
        return {
            **attributes,
            "MessageRetentionPeriod": str(_EVENTS_RETENTION_S if is_events else MAX_RETENTION_S),
        }

    def _has_queue(self, queue: str, **kwargs: Any) -> bool:
        """Query SQS. kombu always returns True, and creates the queue when its messages are counted."""
        name = self.canonical_queue_name(queue)
        if self.predefined_queues:
            return name in self.predefined_queues
        try:
            self.cached_queue_urls[name] = self.sqs().get_queue_url(QueueName=name)["QueueUrl"]
        except FAILURES as error:
            if not is_missing_queue(error):
                raise to_broker_error(error, queue) from error
            self.cached_queue_urls.pop(name, None)
            return False
        return True

    def message_counts(self, queue: str) -> tuple[int, int, int]:
        """Return the approximate numbers of ready, delayed and in-flight messages, or zeros for a missing queue.

        Raises:
            BrokerError: If SQS rejects the request or is unreachable.
        """
        if not self._has_queue(queue):
            return 0, 0, 0
        url = self.existing_queue_url(queue)
        try:
            client = self.sqs(queue=self.canonical_queue_name(queue))
            response = client.get_queue_attributes(QueueUrl=url, AttributeNames=list(_COUNT_ATTRIBUTES))[
                "Attributes"
            ]
        except FAILURES as error:
            raise to_broker_error(error, queue) from error
        ready, delayed, held = (int(response[name]) for name in _COUNT_ATTRIBUTES)
        return ready, delayed, held

    def _size(self, queue: str) -> int:
        return self.message_counts(queue)[0]

    def _purge(self, queue: str) -> int:
        # kombu adds up ten readings of the queue's size, and so reports ten times as many messages.
        if not self._has_queue(queue):
            return 0
        count = sum(self.message_counts(queue))
        try:
            self.sqs(queue=self.canonical_queue_name(queue)).purge_queue(
                QueueUrl=self.existing_queue_url(queue)
            )
        except FAILURES as error:
            raise to_broker_error(error, queue) from error
        return count

    def get_table(self, exchange: str) -> list[Any]:
        """Return an exchange's bindings. If runs are recorded, this also routes task events to the recorder's queue."""
        table = list(super().get_table(exchange))
        if exchange == _EVENTS_EXCHANGE and self.transport_options.get("keeps_events"):
            table.append(TopicExchange(self).prepare_bind(EVENTS_QUEUE, exchange, _EVENTS, None))
        return table

    def _put(self, queue: str, message: dict[str, Any], **kwargs: Any) -> None:
        headers = message.get("headers") or {}
        # A dead letter is the task's message plus the failure details. Skipping kombu's outer base64 encoding,
        # which adds a third, lets it fit in SQS even if the task had the maximum size.
        self.sqs_base64_encoding = wire.DEATH not in headers and self.transport_options.get(
            "sqs_base64_encoding", True
        )
        try:
            self._reject_eta_beyond_retention(queue, seconds_until_due(headers))
            # FIFO queues do not support per-message delays.
            delay_s = None if queue.endswith(".fifo") else sqs_delay_for_eta(headers)
            if delay_s is not None:
                message["properties"].setdefault("delay_seconds", delay_s)
            super()._put(queue, message, **kwargs)
        except FAILURES as error:
            if is_missing_queue(error):
                # The queue was deleted. Forget its URL, so that the next attempt recreates it.
                self.cached_queue_urls.pop(self.canonical_queue_name(queue), None)
            raise to_broker_error(error, queue) from error

    def _reject_eta_beyond_retention(self, queue: str, due_s: float) -> None:
        if due_s < MIN_RETENTION_S:
            return
        url = self._new_queue(queue)
        kept_s = self._retention_s.get(url)
        if kept_s is None:
            client = self.sqs(queue=self.canonical_queue_name(queue))
            response = client.get_queue_attributes(QueueUrl=url, AttributeNames=["MessageRetentionPeriod"])
            kept_s = self._retention_s[url] = int(response["Attributes"]["MessageRetentionPeriod"])
        if due_s >= kept_s:
            raise BrokerError(
                "BROKER-068",
                f"a task due in {due_s / 86400:.1f} days would be lost: SQS keeps this queue's messages for "
                f"{kept_s / 86400:.1f} days.",
                at=queue,
                fix="use a schedule, or raise the queue's MessageRetentionPeriod, which may be 14 days (1209600)",
            )
