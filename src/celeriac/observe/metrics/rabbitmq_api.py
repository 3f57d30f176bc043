"""What RabbitMQ's management API tells of queues, and AMQP does not."""

from __future__ import annotations

import base64
import json
from collections import Counter
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of

_TIMEOUT_S = 3.0
#: how far back RabbitMQ remembers a queue's counts, and how often it took them, seconds
_REMEMBERED = ((600, 5), (3600, 60))
#: counts of messages that have left a queue for good
_GONE = ("ack", "deliver_no_ack", "get_no_ack")


def api_of(plan: Plan) -> str | None:
    """Return the address of the management API of the plan's broker; None if it is no RabbitMQ, or none is named."""
    named = plan.broker_api or (plan.flower.broker_api if plan.flower else "")
    return named if named and capabilities_of(plan.broker).has_management_api else None


def ask(api: str, path: str) -> Any:
    """Return what the API answers at a path, like "nodes".

    Raises: OSError or ValueError if it cannot be asked.
    """
    parts = urlsplit(api)
    base = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/').removesuffix('/api')}"
    user, password = unquote(parts.username or "guest"), unquote(parts.password or "guest")
    known = base64.b64encode(f"{user}:{password}".encode()).decode()
    # Imported here: it takes a megabyte, and each worker has this module.
    import urllib.request  # noqa: PLC0415

    request = urllib.request.Request(  # noqa: S310 - the plan's own address, http or https as it says
        f"{base}/api/{path}", headers={"Authorization": f"Basic {known}"}
    )
    with urllib.request.urlopen(request, timeout=_TIMEOUT_S) as answer:  # noqa: S310
        return json.load(answer)


def type_of(api: str, virtual_host: str, queue: str) -> str:
    """Return "classic", "quorum" or "stream".

    Raises: as `ask`.
    """
    return str(_of_queue(api, virtual_host, queue)["type"])


def unacked_of(api: str, virtual_host: str) -> dict[str, int]:
    """Return how many messages of each queue are with workers, as RabbitMQ counted them some seconds ago.

    Raises: as `ask`.
    """
    queues = ask(api, f"queues/{quote(virtual_host, safe='')}?disable_stats=true&enable_queue_totals=true")
    return {it["name"]: it["messages_unacknowledged"] for it in queues if "messages_unacknowledged" in it}


def oldest_age_of(api: str, virtual_host: str, queue: str) -> float | None:
    """Return how long the oldest ready message has waited at least: in steps of 5 s, after ten minutes of a minute.

    RabbitMQ does not tell a message's age. But it remembers how many messages a queue held at a time, and how many had
    left it: the oldest one came when as many had come in all as have gone out by now.
    Returns: an hour for all that is older; None if this RabbitMQ keeps no such counts.
    Raises: as `ask`.
    """
    for back_s, step_s in _REMEMBERED:
        back = "&".join(f"{kind}_age={back_s}&{kind}_incr={step_s}" for kind in ("lengths", "msg_rates"))
        found = _of_queue(api, virtual_host, queue, back)
        held, ready = (_samples(found, name) for name in ("messages", "messages_ready"))
        if not held or not ready:
            return None
        gone: Counter[int] = Counter()
        for name in _GONE:
            gone.update(_samples(found.get("message_stats", {}), name))
        # These are taken a moment later than the others.
        left, came_in = 0, {}
        for at in sorted(held):
            left = gone.get(at, left)
            came_in[at] = held[at] + left
        newest = since = max(held)
        given_out = came_in[newest] - ready.get(newest, 0)
        for at in sorted(held, reverse=True):
            if came_in[at] <= given_out:
                return (newest - since) / 1000
            since = at
    return float(_REMEMBERED[-1][0])


def _samples(counts: dict[str, Any], name: str) -> dict[int, int]:
    """Return a count by the time at which it was taken, epoch milliseconds."""
    samples = counts.get(f"{name}_details", {}).get("samples", ())
    return {each["timestamp"]: each["sample"] for each in samples}


def _of_queue(api: str, virtual_host: str, queue: str, asked: str = "") -> Any:
    return ask(api, f"queues/{quote(virtual_host, safe='')}/{quote(queue, safe='')}?{asked}")
