"""The address of RabbitMQ's management API in a plan."""

from __future__ import annotations

from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.transports.rabbitmq.management import (
    get_api_json,
    oldest_message_age_s,
    queue_type,
    unacked_counts,
)

__all__ = ["get_api_json", "management_api_url", "oldest_message_age_s", "queue_type", "unacked_counts"]


def management_api_url(plan: Plan) -> str | None:
    """Return the URL of the management API, or None if the plan has none or its broker is not RabbitMQ."""
    url = plan.broker_api or (plan.flower.broker_api if plan.flower else "")
    return url if url and capabilities_of(plan.broker).has_management_api else None
