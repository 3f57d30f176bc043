"""RabbitMQ's consumer timeout, after which it redelivers a task that is still running.

Since RabbitMQ 4.3, each consumer of a quorum queue can set its own. Earlier versions have one only for the server, and
since 3.12 for a queue. The queue argument is not used: it would cap an operator's policy for as long as the queue
exists, and after an upgrade to 4.3, RabbitMQ would reject every stock client that declares the queue without it.
"""

import math
from collections.abc import Collection, Mapping
from datetime import timedelta
from typing import Any

from amqp.channel import Channel
from amqp.exceptions import PreconditionFailed

from celeriac.events import emit
from celeriac.plan.brokers import RABBITMQ
from celeriac.transports.rabbitmq.options import seconds_option
from celeriac.transports.rabbitmq.policies import QueueWithPolicies
from celeriac.units import format_duration

ARGUMENT = "x-consumer-timeout"
PER_CONSUMER_SINCE = (4, 3)
#: A consumer's timeout replaces the server's, which may be long for a reason that the worker cannot know, such as a
#: `time_limit` that only one call has.
_SHORTEST_S = 7 * 86_400.0
_LONGEST_S = 365 * 86_400.0
#: Leaves time for storing the result, and for an outage of a store.
_MARGIN = 2
_SUGGESTED_WITHOUT_LIMIT_S = 86_400.0


def stated_timeout_s(transport_options: Mapping[str, object]) -> float | None:
    """Return the server's consumer timeout, if the transport options state it.

    Raises:
        BrokerError: If it is not a positive number.
    """
    return seconds_option(transport_options, RABBITMQ.ack_timeout_setting)


def assumed_timeout_s(transport_options: Mapping[str, object] | None) -> float:
    """Return the timeout that the transport options state, or else RabbitMQ's default."""
    assert RABBITMQ.ack_timeout is not None
    return stated_timeout_s(transport_options or {}) or RABBITMQ.ack_timeout.total_seconds()


def timeout_ms(hold_s: float, stated_s: float | None, queue_arguments: Mapping[str, Any]) -> int:
    """Return the timeout for a consumer that holds a message for up to `hold_s`."""
    timeout_s = min(max(_MARGIN * hold_s, stated_s or 0.0, _SHORTEST_S), _LONGEST_S)
    return int(max(timeout_s * 1000, queue_arguments.get(ARGUMENT, 0)))


def queue_accepts_timeout(channel: Channel, queue: str) -> bool:
    """Return whether a queue of unknown type accepts a consumer with a timeout, without starting one.

    RabbitMQ names the first argument that the queue's type does not support, and no type supports both of these.
    """
    try:
        channel.basic_consume(queue, arguments={ARGUMENT: int(_SHORTEST_S * 1000), "x-stream-offset": 0})
    except PreconditionFailed as refusal:
        return "invalid arg 'x-stream-offset'" in str(refusal.reply_text)
    return False


def warn_if_too_short(
    hold_s: float,
    stated_s: float | None,
    queues: Collection[str],
    with_policies: Collection[QueueWithPolicies],
) -> None:
    """Warn if a server that has no timeout for each consumer may redeliver a task that a worker is holding."""
    assert RABBITMQ.ack_timeout is not None
    own_s = {queue.name: _own_timeout_s(queue) for queue in with_policies}
    too_short: dict[float, list[str]] = {}
    for queue in queues:
        known_s = own_s.get(queue) or stated_s
        timeout_s = known_s or RABBITMQ.ack_timeout.total_seconds()
        # No timeout is long enough for tasks without a limit, so any that an operator has chosen is accepted.
        if timeout_s <= hold_s and not (known_s and math.isinf(hold_s)):
            too_short.setdefault(timeout_s, []).append(queue)
    needed_s = _SUGGESTED_WITHOUT_LIMIT_S if math.isinf(hold_s) else math.ceil(_MARGIN * hold_s)
    for timeout_s, names in too_short.items():
        emit(
            "broker",
            "rabbitmq.consumer_timeout_short",
            queues=", ".join(names),
            hold="any time" if math.isinf(hold_s) else format_duration(timedelta(seconds=hold_s)),
            timeout=format_duration(timedelta(seconds=timeout_s)),
            needed_s=int(needed_s),
            needed_ms=int(needed_s * 1000),
        )


def _own_timeout_s(queue: QueueWithPolicies) -> float | None:
    values = (queue.policy_value("consumer-timeout"), queue.arguments.get(ARGUMENT))
    return min((value / 1000 for value in values if value), default=None)
