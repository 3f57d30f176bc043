"""The warnings about RabbitMQ's settings that a worker logs when it starts."""

from collections.abc import Collection
from http.client import HTTPException

from celeriac.events import emit
from celeriac.plan import Plan
from celeriac.transports.rabbitmq.policies import (
    QueueWithPolicies,
    find_harmful_policies,
    read_queues_with_policies,
)
from celeriac.transports.settings import management_url_of
from celeriac.units import format_names

_MAX_NAMES = 4


def warn_of_lossy_policies(plan: Plan, virtual_host: str, queues: Collection[str]) -> list[QueueWithPolicies]:
    """Log each policy that can lose the tasks of some queues, and return the queues that have any policy."""
    api = management_url_of(plan)
    if api is None:
        emit("broker", "rabbitmq.policies_unchecked")
        return []
    try:
        with_policies = read_queues_with_policies(api, virtual_host, plan, queues)
    except (OSError, HTTPException, ValueError) as error:
        emit("broker", "rabbitmq.policies_unknown", error=error)
        return []
    for harm in find_harmful_policies(with_policies):
        if harm.loses_tasks:
            emit(
                "broker",
                "rabbitmq.lossy_policy",
                policy=harm.policy,
                key=harm.key,
                value=harm.value,
                effect=harm.effect,
                queues=format_names(harm.queues, _MAX_NAMES),
                fix=harm.fix,
            )
    return with_policies
