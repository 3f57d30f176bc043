"""Finding the RabbitMQ policies that discard or delay tasks.

RabbitMQ reports a queue's effective policy only some seconds after the queue was declared or the policy was changed.
The delay queues and the dead-letter queue are not even declared until they are needed. This module therefore selects
and merges the policies itself, by RabbitMQ's rules.
"""

from collections.abc import Collection, Iterator, Mapping
from http.client import HTTPException
from typing import Any, Literal, NamedTuple

from celeriac.events import emit
from celeriac.plan import Plan
from celeriac.plan.model import rabbitmq_queue_type
from celeriac.transports.rabbitmq import delay_queues, management
from celeriac.transports.rabbitmq.management import Policy
from celeriac.transports.readings import HarmfulPolicy
from celeriac.transports.settings import BrokerSettings, management_url_of
from celeriac.units import format_names

#: RabbitMQ ignores a whole policy for a queue whose type does not support one of its keys.
_STREAM_KEYS = {"max-age", "stream-max-segment-size-bytes", "initial-cluster-size"}
_UNSUPPORTED_KEYS = {
    "classic": {"delivery-limit", "dead-letter-strategy", "target-group-size", *_STREAM_KEYS},
    "quorum": {"max-priority", "queue-mode", "queue-master-locator", "ha-mode", *_STREAM_KEYS},
}
#: Workers republish a task after ten failed deliveries, which resets its count.
_LOWEST_SAFE_DELIVERY_LIMIT = 11
_LENGTH_KEYS = ("max-length", "max-length-bytes")
_REJECT = "reject-publish"
_EXCLUDE = "remove that key, or change the policy's pattern so that it excludes these queues"
_MAX_NAMES = 4


class PolicyValue(NamedTuple):
    """The value of one key for a queue, and the policy that it comes from."""

    value: Any
    policy: Policy


class QueueWithPolicies(NamedTuple):
    """A queue that holds tasks, as it is or as it will be declared."""

    name: str
    role: Literal["tasks", "letters", "delays"]
    type: str
    arguments: Mapping[str, Any]
    definition: Mapping[str, PolicyValue]

    def policy_value(self, key: str) -> Any:
        """Return the value that the policies give to a key, or None."""
        return self.definition[key].value if key in self.definition else None


class _Harm(NamedTuple):
    key: str
    effect: str
    fix: str = _EXCLUDE
    loses_tasks: bool = True


def read_queues_with_policies(
    api: str, virtual_host: str, plan: Plan, task_queues: Collection[str]
) -> list[QueueWithPolicies]:
    """Return some task queues, their delay queues and the dead-letter queue, if a policy applies to them.

    Raises:
        OSError, ValueError: If the API cannot be queried.
    """
    policies = management.list_policies(api, virtual_host)
    if not policies:
        return []
    existing = management.list_queue_definitions(api, virtual_host)
    queues = []
    for queue in _planned_queues(plan, task_queues):
        found = existing.get(queue.name, {})
        if found.get("auto_delete") or found.get("exclusive"):
            continue
        kind = found.get("type", queue.type)
        if definition := _effective_definition(policies, queue.name, kind, found):
            arguments = dict(found.get("arguments", queue.arguments))
            queues.append(queue._replace(type=kind, arguments=arguments, definition=definition))
    return queues


def find_harmful_policies(queues: Collection[QueueWithPolicies]) -> list[HarmfulPolicy]:
    """Return each policy key that discards or delays messages, with the queues on which it has the same effect."""
    affected: dict[tuple[str, Any, _Harm], list[str]] = {}
    for queue in queues:
        for harm in _harms_of(queue):
            value, policy = queue.definition[harm.key]
            affected.setdefault((policy.label, value, harm), []).append(queue.name)
    return [
        HarmfulPolicy(policy=policy, value=value, queues=tuple(names), **harm._asdict())
        for (policy, value, harm), names in affected.items()
    ]


def _planned_queues(plan: Plan, task_queues: Collection[str]) -> Iterator[QueueWithPolicies]:
    names = [name for name in task_queues if name != plan.letters.queue]
    rejecting = {"x-overflow": _REJECT}
    for name in names:
        is_bounded = name in plan.queues and plan.queues[name].max_length is not None
        yield QueueWithPolicies(
            name, "tasks", rabbitmq_queue_type(plan, name), rejecting if is_bounded else {}, {}
        )
    yield QueueWithPolicies(
        plan.letters.queue, "letters", rabbitmq_queue_type(plan, plan.letters.queue), {}, {}
    )
    settings = BrokerSettings.from_plan(plan).celery
    level_type = settings.get("broker_native_delayed_delivery_queue_type") or "quorum"
    for name in reversed(delay_queues.LEVELS):
        yield QueueWithPolicies(name, "delays", level_type, rejecting, {})
    for name in names:
        arguments = delay_queues.exit_queue_arguments(name)
        yield QueueWithPolicies(delay_queues.delay_exit_queue_name(name), "delays", "quorum", arguments, {})


def _effective_definition(
    policies: Collection[Policy], queue: str, kind: str, found: Mapping[str, Any]
) -> dict[str, PolicyValue]:
    """Merge the policy and the operator policy with the highest priority. `found` describes the queue, if it exists."""
    definition: dict[str, PolicyValue] = {}
    for is_operator, reported in ((False, found.get("policy")), (True, found.get("operator_policy"))):
        candidates = [
            policy
            for policy in policies
            if policy.is_operator == is_operator
            and policy.apply_to in ("all", "queues", f"{kind}_queues")
            # RabbitMQ's own report decides where its patterns or its version may differ from these rules.
            and policy.matches(queue, if_unknown=policy.name == reported or not found)
            and (policy.name == reported or _UNSUPPORTED_KEYS.get(kind, set()).isdisjoint(policy.definition))
        ]
        if candidates:
            chosen = max(candidates, key=lambda policy: (policy.priority, policy.name == reported))
            for key, value in chosen.definition.items():
                if key not in definition or _overrides(value, definition[key].value):
                    definition[key] = PolicyValue(value, chosen)
    return definition


def _overrides(operator_value: Any, value: Any) -> bool:
    """Return whether an operator policy's value takes precedence. Of two limits, the stricter one applies."""
    if not (isinstance(operator_value, int) and isinstance(value, int)):
        return True
    # A negative limit means none.
    return value < 0 or 0 <= operator_value <= value


def _harms_of(queue: QueueWithPolicies) -> Iterator[_Harm]:
    if "expires" in queue.definition:
        yield _Harm("expires", "deletes an unused queue with its messages")
    yield from _harms_to_delay_queue(queue) if queue.role == "delays" else _harms_to_task_queue(queue)
    retry_type = queue.policy_value("delayed-retry-type")
    if (
        queue.type == "quorum"
        and retry_type not in (None, "disabled")
        and _is_set(queue, "delayed-retry-min")
    ):
        effect = "holds back requeued messages, and leaves them out of the count of ready ones"
        yield _Harm("delayed-retry-type", effect, loses_tasks=False)


def _harms_to_task_queue(queue: QueueWithPolicies) -> Iterator[_Harm]:
    # Celeriac reads no dead-letter exchange, so a task that is sent to one does not run either.
    verb = "dead-letters" if _is_set(queue, "dead-letter-exchange") else "discards"
    noun = "dead letters" if queue.role == "letters" else "tasks"
    if not _rejects_when_full(queue):
        keys = [key for key in _LENGTH_KEYS if key in queue.definition]
        is_bounded = any(_is_set(queue, key) for key in _LENGTH_KEYS)
        if not keys and is_bounded and "overflow" in queue.definition and queue.type == "quorum":
            keys = ["overflow"]
        for key in keys:
            fix = f'set "overflow": "{_REJECT}" in the policy, so that senders get an error, or remove the limit'
            yield _Harm(key, f"{verb} the oldest {noun} of a full queue", fix)
    if "message-ttl" in queue.definition:
        yield _Harm("message-ttl", f"{verb} {noun} that have waited for that many milliseconds")
    # The dead-letter queue has no limit otherwise, because its messages are requeued whenever they are read.
    if _has_delivery_limit(queue, below=None if queue.role == "letters" else _LOWEST_SAFE_DELIVERY_LIMIT):
        fix = _EXCLUDE if queue.role == "letters" else "remove that key, or raise the limit to 20"
        yield _Harm("delivery-limit", f"{verb} {noun} that are requeued more often", fix)


def _harms_to_delay_queue(queue: QueueWithPolicies) -> Iterator[_Harm]:
    """Yield the harms to a queue that forwards a message when it expires or reaches a limit."""
    if "dead-letter-routing-key" in queue.definition and "x-dead-letter-routing-key" not in queue.arguments:
        yield _Harm(
            "dead-letter-routing-key", "replaces the route of delayed tasks, so that they never arrive"
        )
    if "overflow" in queue.definition and not _rejects_when_full(queue):
        yield _Harm("overflow", "discards delayed tasks whose next queue is full or unavailable")
    for key in _LENGTH_KEYS:
        if key in queue.definition and queue.type == "classic":
            yield _Harm(key, "discards delayed tasks whose next queue is full")
        elif key in queue.definition:
            yield _Harm(
                key, "limits how many tasks can be delayed, so that others wait in workers", loses_tasks=False
            )
    early = "ends delays early, so that workers have to delay the tasks again"
    if "message-ttl" in queue.definition and queue.arguments.get("x-message-ttl") != 0:
        yield _Harm("message-ttl", early, loses_tasks=False)
    if _has_delivery_limit(queue, below=_LOWEST_SAFE_DELIVERY_LIMIT):
        yield _Harm("delivery-limit", early, loses_tasks=False)


def _is_set(queue: QueueWithPolicies, key: str) -> bool:
    return key in queue.definition or f"x-{key}" in queue.arguments


def _has_delivery_limit(queue: QueueWithPolicies, below: int | None) -> bool:
    limit = queue.policy_value("delivery-limit")
    return queue.type == "quorum" and limit is not None and limit >= 0 and (below is None or limit < below)


def _rejects_when_full(queue: QueueWithPolicies) -> bool:
    by_policy, by_argument = queue.policy_value("overflow"), queue.arguments.get("x-overflow")
    if queue.type == "quorum":
        # It treats "reject-publish-dlx" as "drop-head".
        return (by_policy or by_argument) == _REJECT
    return (by_argument or by_policy) in (_REJECT, f"{_REJECT}-dlx")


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
