"""Readings from RabbitMQ: its alarms, its policies and the user's permissions."""

from collections.abc import Iterator
from typing import Any

from celeriac.plan import Plan
from celeriac.transports.rabbitmq import delay_queues, management
from celeriac.transports.rabbitmq.permissions import find_forbidden_queues_and_exchanges
from celeriac.transports.rabbitmq.policies import find_harmful_policies, read_queues_with_policies
from celeriac.transports.readings import HarmfulPolicy, RabbitMQAlarm
from celeriac.transports.settings import BrokerSettings, management_url_of

_BROKER_TIMEOUT_S = 5.0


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
        return find_forbidden_queues_and_exchanges(
            connection, delay_queues.sample_delay_queue_and_exchange_names(plan.queues)
        )
