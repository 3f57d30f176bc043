"""A client for RabbitMQ's management API, which reports facts that AMQP does not.

Every function raises `OSError` or `ValueError` if the API is unavailable.
"""

import base64
import json
import re
from collections import Counter
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, urlsplit

_TIMEOUT_S = 3.0
#: RabbitMQ's default sample retention, as (age, interval) in seconds.
_RETENTION_S = ((600, 5), (3600, 60))
#: The counters of messages that have left a queue permanently.
_REMOVAL_COUNTERS = ("ack", "deliver_no_ack", "get_no_ack")


class Policy(NamedTuple):
    """A policy or an operator policy. `apply_to` is "all", "queues", "exchanges" or one type, as in "quorum_queues"."""

    name: str
    pattern: str
    definition: dict[str, Any]
    apply_to: str = "all"
    priority: int = 0
    is_operator: bool = False

    @property
    def label(self) -> str:
        """The kind and the name, as in "operator policy limits"."""
        return f"{'operator policy' if self.is_operator else 'policy'} {self.name}"

    def matches(self, queue: str, *, if_unknown: bool = True) -> bool:
        """Return whether the pattern matches a queue, or `if_unknown` if only RabbitMQ understands its syntax."""
        try:
            return re.search(self.pattern, queue) is not None
        except re.error:
            return if_unknown


def get_api_json(api: str, path: str) -> Any:
    """Return the JSON response for an API path, such as "nodes"."""
    parts = urlsplit(api)
    base = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/').removesuffix('/api')}"
    user, password = unquote(parts.username or "guest"), unquote(parts.password or "guest")
    credentials = base64.b64encode(f"{user}:{password}".encode()).decode()
    # Every worker imports this module, and urllib.request costs a megabyte of memory.
    import urllib.request  # noqa: PLC0415

    request = urllib.request.Request(  # noqa: S310 - the address comes from the plan
        f"{base}/api/{path}", headers={"Authorization": f"Basic {credentials}"}
    )
    with urllib.request.urlopen(request, timeout=_TIMEOUT_S) as response:  # noqa: S310
        return json.load(response)


def queue_type(api: str, virtual_host: str, queue: str) -> str:
    """Return the type of a queue: "classic", "quorum" or "stream"."""
    return str(_get_queue(api, virtual_host, queue)["type"])


def list_queues(api: str, virtual_host: str) -> list[dict[str, Any]]:
    """Return the properties and message totals of all queues. The totals are a few seconds old."""
    return list(
        get_api_json(
            api, f"queues/{quote(virtual_host, safe='')}?disable_stats=true&enable_queue_totals=true"
        )
    )


def list_queue_definitions(api: str, virtual_host: str) -> dict[str, dict[str, Any]]:
    """Return how each queue was declared, and the names of its policies. These names are a few seconds old."""
    columns = "name,type,auto_delete,exclusive,arguments,policy,operator_policy"
    queues = get_api_json(api, f"queues/{quote(virtual_host, safe='')}?disable_stats=true&columns={columns}")
    return {queue["name"]: queue for queue in queues}


def list_policies(api: str, virtual_host: str) -> list[Policy]:
    """Return all policies and operator policies, including those that another one overrides."""
    return [
        Policy(
            policy["name"],
            policy["pattern"],
            # RabbitMQ 3 reports an empty definition as a list.
            dict(policy["definition"]),
            policy.get("apply-to", "all"),
            policy.get("priority", 0),
            is_operator=kind == "operator-policies",
        )
        for kind in ("policies", "operator-policies")
        for policy in get_api_json(api, f"{kind}/{quote(virtual_host, safe='')}")
    ]


def unacked_counts(api: str, virtual_host: str) -> dict[str, int]:
    """Return the number of unacknowledged messages in each queue."""
    return {
        queue["name"]: queue["messages_unacknowledged"]
        for queue in list_queues(api, virtual_host)
        if "messages_unacknowledged" in queue
    }


def oldest_message_age_s(api: str, virtual_host: str, queue: str) -> float | None:
    """Return the age of the oldest ready message in seconds, to within one step.

    RabbitMQ does not report ages, but it keeps samples of a queue's length and removals. The oldest ready message
    arrived when total arrivals first exceeded the number of messages that have been delivered by now.

    Returns:
        The age in steps of 5 s, or of one minute after ten minutes, up to one hour. None if there are no samples.
    """
    for age_s, step_s in _RETENTION_S:
        query = "&".join(f"{kind}_age={age_s}&{kind}_incr={step_s}" for kind in ("lengths", "msg_rates"))
        details = _get_queue(api, virtual_host, queue, query)
        lengths, ready = (
            _counter_samples_by_timestamp(details, name) for name in ("messages", "messages_ready")
        )
        if not lengths or not ready:
            return None
        removals: Counter[int] = Counter()
        for name in _REMOVAL_COUNTERS:
            removals.update(_counter_samples_by_timestamp(details.get("message_stats", {}), name))
        # Removals are sampled slightly later than lengths, so the newest sample can be missing.
        removed, arrivals = 0, {}
        for at in sorted(lengths):
            removed = removals.get(at, removed)
            arrivals[at] = lengths[at] + removed
        newest = since = max(lengths)
        delivered = arrivals[newest] - ready.get(newest, 0)
        for at in sorted(lengths, reverse=True):
            if arrivals[at] <= delivered:
                return (newest - since) / 1000
            since = at
    return float(_RETENTION_S[-1][0])


def _counter_samples_by_timestamp(counters: dict[str, Any], name: str) -> dict[int, int]:
    """Return the samples of a counter by their time in epoch milliseconds."""
    samples = counters.get(f"{name}_details", {}).get("samples", ())
    return {sample["timestamp"]: sample["sample"] for sample in samples}


def _get_queue(api: str, virtual_host: str, queue: str, query: str = "") -> Any:
    return get_api_json(api, f"queues/{quote(virtual_host, safe='')}/{quote(queue, safe='')}?{query}")
