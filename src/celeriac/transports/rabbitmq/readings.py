"""Readings from RabbitMQ: its alarms, its policies and the user's permissions."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

from amqp import Channel
from amqp.exceptions import AccessRefused, NotFound, PreconditionFailed
lazy from kombu.connection import Connection

from celeriac.plan import Plan
from celeriac.transports.rabbitmq import delay_queues, management
from celeriac.transports.rabbitmq.policies import find_harmful_policies, read_queues_with_policies
from celeriac.transports.readings import HarmfulPolicy, RabbitMQAlarm
from celeriac.transports.settings import BrokerSettings, management_url_of

_BROKER_TIMEOUT_S = 5.0
_INVALID_ARGUMENTS = {"x-message-ttl": -1}
_UNUSED_KEY = "celeriac.permission-check"


def read_rabbitmq_alarms(plan: Plan) -> list[RabbitMQAlarm]:
    """Return the active alarms.

    Raises:
        OSError, ValueError: If the plan does not specify the management API, or it cannot be queried.
    """
    nodes = management.get_api_json(_require_api(plan), "nodes")
    return [alarm for node in nodes for alarm in _parse_rabbitmq_node_alarms(node)]


def _require_api(plan: Plan) -> str:
    if (api := management_url_of(plan)) is None:
        raise ValueError("set broker_api under [celeriac] to the URL of RabbitMQ's management API")
    return api


def _parse_rabbitmq_node_alarms(node: dict[str, Any]) -> Iterator[RabbitMQAlarm]:
    name = str(node.get("name"))
    if "mem_alarm" not in node or "disk_free_alarm" not in node:
        raise ValueError(f"{name} has not reported its alarms yet")
    if node.get("mem_alarm"):
        yield RabbitMQAlarm(
            node=name, kind="memory", used=int(node.get("mem_used", 0)), limit=int(node.get("mem_limit", 0))
        )
    if node.get("disk_free_alarm"):
        yield RabbitMQAlarm(
            node=name,
            kind="disk",
            used=int(node.get("disk_free", 0)),
            limit=int(node.get("disk_free_limit", 0)),
        )


def read_harmful_policies(plan: Plan) -> list[HarmfulPolicy]:
    """Return the policies that discard or delay the plan's tasks.

    Raises:
        OSError, ValueError: If the plan does not specify the management API, or it cannot be queried.
    """
    api = _require_api(plan)
    settings = BrokerSettings.from_plan(plan)
    virtual_host = settings.create_connection(_BROKER_TIMEOUT_S).virtual_host or "/"
    return find_harmful_policies(read_queues_with_policies(api, virtual_host, plan, settings.queues))


def forbidden_delay_queue_names(plan: Plan) -> list[str]:
    """Return the names of RabbitMQ's delay queues and exchanges that the broker user may not use.

    Errors from the broker client propagate.
    """
    with BrokerSettings.from_plan(plan).create_connection(_BROKER_TIMEOUT_S) as connection:
        return _find_forbidden_names(
            connection, delay_queues.sample_delay_queue_and_exchange_names(plan.queues)
        )


def _find_forbidden_names(connection: Connection, names: Iterable[str]) -> list[str]:
    """Return the names of queues or exchanges for which the user lacks the configure, write or read permission.

    Only administrators can read permissions from the management API. Over AMQP, RabbitMQ checks them before a request's
    other arguments, so a request that can have no effect still reveals whether it is allowed.
    """
    connection.ensure_connection(max_retries=0)
    # Celeriac's channel would handle the refusals itself.
    with Channel(connection.connection) as channel:
        channel.open()
        return [name for name in names if not _has_all_permissions_on(channel, name)]


def _has_all_permissions_on(channel: Channel, name: str) -> bool:
    requests: list[Callable[[], object]] = [
        lambda: channel.queue_declare(name, durable=True, auto_delete=False, arguments=_INVALID_ARGUMENTS),
        # Unbinding needs the write permission on the queue and the read permission on the exchange.
        lambda: channel.queue_unbind(name, name, _UNUSED_KEY),
    ]
    try:
        for request in requests:
            with suppress(NotFound, PreconditionFailed):
                request()
    except AccessRefused:
        return False
    return True
