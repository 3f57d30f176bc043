"""Queue statistics from RabbitMQ."""

import time
from collections.abc import Callable, Collection, Mapping
from http.client import HTTPException
from typing import Any

from kombu.connection import Connection
from kombu.exceptions import ChannelError
from msgspec.structs import replace

from celeriac.transports.admin import DELAYED, QueueState
from celeriac.transports.generic import CountOnlyBrokerAdmin, QueueUnavailable, is_node_down_error
from celeriac.transports.rabbitmq import management
from celeriac.transports.rabbitmq.delay_queues import count_delayed_messages
from celeriac.transports.settings import BrokerSettings

#: How long the management API is skipped after a failure, so that its timeout does not slow down every call.
_API_BACKOFF_S = 30.0
_INTERNAL_PREFIXES = ("celery_delayed_", "celeriac.started.", "celeriac.rebuild.")


class RabbitMQAdmin(CountOnlyBrokerAdmin):
    """Counts ready messages and consumers over AMQP.

    The management API, if there is one, adds unacknowledged messages, ages, and queues that the app does not declare.
    All queues share the delay queues, so delayed messages are reported together as the queue `DELAYED`.
    """

    def __init__(self, settings: BrokerSettings) -> None:
        super().__init__(settings)
        self._api_retry_at = 0.0

    def read_queues(self, connection: Connection, only: Collection[str] | None) -> list[QueueState]:
        virtual_host = connection.virtual_host or "/"
        listing = self._query_management_api(management.list_queues, virtual_host)
        details = {queue["name"]: queue for queue in listing or ()}
        names = dict.fromkeys(self.queue_names_to_report(only))
        if only is None:
            names |= dict.fromkeys(name for name, queue in details.items() if _is_task_queue(queue))
        states = [self._read_queue_state(connection, name) for name in names]
        if listing is not None:
            states = [
                self._add_management_details(state, details.get(state.name, {}), virtual_host)
                for state in states
            ]
        if only is None:
            with connection.channel() as channel:
                if delayed := count_delayed_messages(channel):
                    states.append(QueueState(name=DELAYED, ready=0, delayed=delayed))
        return states

    def _read_queue_state(self, connection: Connection, name: str) -> QueueState:
        try:
            return super().read_queues(connection, [name])[0]
        except (TimeoutError, ChannelError) as error:
            if not (isinstance(error, TimeoutError) or is_node_down_error(error)):
                raise
            raise QueueUnavailable(
                "BROKER-649",
                f'queue "{name}" does not respond. Its node may be down.',
                at=self.settings.url,
                fix="start the RabbitMQ node that hosts the queue; rabbitmqctl cluster_status lists the running nodes",
            ) from error

    def _add_management_details(
        self, state: QueueState, details: Mapping[str, Any], virtual_host: str
    ) -> QueueState:
        age_s = (
            self._query_management_api(management.oldest_message_age_s, virtual_host, state.name)
            if state.ready
            else 0.0
        )
        return replace(state, unacked=details.get("messages_unacknowledged", 0), oldest_age_s=age_s)

    def _query_management_api[T](self, request: Callable[..., T], *arguments: str) -> T | None:
        api = self.settings.management_url
        if api is None or time.monotonic() < self._api_retry_at:
            return None
        try:
            return request(api, *arguments)
        except OSError, HTTPException, ValueError, LookupError:
            self._api_retry_at = time.monotonic() + _API_BACKOFF_S
            return None


def _is_task_queue(queue: Mapping[str, Any]) -> bool:
    """Exclude the queues of the delay mechanism, and the temporary queues for events, commands and replies."""
    is_temporary = queue.get("exclusive") or queue.get("auto_delete") or not queue.get("durable")
    return not is_temporary and not queue["name"].startswith(_INTERNAL_PREFIXES)
