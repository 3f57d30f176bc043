"""The KEDA triggers of a pool, for each value of `[deploy].scaler`.

The scalers are:
- "metrics-api" queries `/scale/POOL`, which divides the runnable and running tasks by the slots per worker.
- "prometheus" calculates the same number from scraped metrics.
- "rabbitmq" reads the ready messages of each queue. It does not count running tasks.
- "redis" reads the length of each priority list. It does not count running tasks or due delayed tasks.
- "postgresql" counts the ready, due and reserved messages with one query.
"""

import re
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import msgspec

from celeriac.deploy.env import LOCAL_HOSTS, PASSWORD_VARIABLES, env_variable_for_url_key
from celeriac.deploy.kubernetes.objects import kubernetes_app_name, namespace, service_name
from celeriac.deploy.units import DeploymentUnit, deployment_units
from celeriac.deploy.yaml import CommentedValue, YamlMap
from celeriac.errors import DeployError
from celeriac.plan import Plan, Scaler
from celeriac.plan.app_urls import lacks_address
from celeriac.plan.brokers import BROKERS, capabilities_of, scheme_of
from celeriac.plan.workers import max_worker_concurrency
from celeriac.transports.registry import load_driver

#: The secret's key for the Redis address. It is only read if the plan's URL points to localhost.
REDIS_ADDRESS = "REDIS_ADDRESS"
#: The secret's key for the Redis ACL user. It is only read if the plan's broker URL has a user name.
REDIS_USERNAME = "REDIS_USERNAME"
#: The secret's key for KEDA's own database URL. The broker's URL may name a schema or a Django alias.
POSTGRES_URL = "KEDA_POSTGRES_URL"


class PoolTriggers(msgspec.Struct, frozen=True, kw_only=True):
    """The triggers of one pool.

    Attributes:
        formula: Combines several triggers into one task count. It is None for a single trigger.
        target: The number of tasks per worker.
        secrets: The secret's key for each authentication parameter.
    """

    triggers: list[dict[str, Any]]
    formula: str | None = None
    target: int = 1
    secrets: dict[str, str] = {}


def build_pool_triggers(plan: Plan, unit: DeploymentUnit) -> PoolTriggers:
    """Return the triggers of a pool.

    Raises:
        DeployError: If the plan lacks a setting that the scaler needs (DEPLOY-021 to 025).
    """
    builders: dict[Scaler, Callable[[Plan, DeploymentUnit], PoolTriggers]] = {
        "metrics-api": _metrics_api_triggers,
        "prometheus": _prometheus_triggers,
        "rabbitmq": _rabbitmq_triggers,
        "redis": _redis_triggers,
        "postgresql": _postgres_triggers,
    }
    found = builders[plan.deploy.scaler](plan, unit)
    queries_broker = plan.deploy.scaler == capabilities_of(plan.broker).scaler
    if queries_broker and unit.replicas.min == 0 and plan.metrics is not None:
        return _add_scale_from_zero_trigger(found, _metrics_api_triggers(plan, unit))
    return found


def _add_scale_from_zero_trigger(broker: PoolTriggers, metrics: PoolTriggers) -> PoolTriggers:
    """Add a trigger that starts a pod for tasks outside the broker, such as due batches and outbox rows."""
    [wake_up] = metrics.triggers
    lengths = " + ".join(trigger["name"] for trigger in broker.triggers)
    return PoolTriggers(
        triggers=[*broker.triggers, {**wake_up, "name": "runnable"}],
        formula=f"{lengths} + (runnable > 0 ? 1 : 0)",
        target=broker.target,
        secrets={**broker.secrets, **metrics.secrets},
    )


def _metrics_api_triggers(plan: Plan, unit: DeploymentUnit) -> PoolTriggers:
    metrics = next((item for item in deployment_units(plan) if item.kind == "metrics"), None)
    if metrics is None or plan.metrics is None:
        raise DeployError(
            "DEPLOY-021",
            'the "metrics-api" scaler needs the metrics process, but the plan has no [metrics] table',
            at="[deploy].scaler",
            fix="add [metrics], or choose another scaler",
        )
    trigger: dict[str, Any] = {
        "type": "metrics-api",
        "metadata": {
            "url": f"http://{service_name(plan, metrics)}.{namespace(plan)}.svc"
            f":{metrics.port}/scale/{unit.name}",
            "valueLocation": "workers",
            "targetValue": "1",
            "activationTargetValue": "0",
        },
    }
    auth_variables = [item for item in plan.variables if "[metrics].auth" in item.at]
    if not auth_variables and not plan.metrics.auth:
        return PoolTriggers(triggers=[trigger])
    if len(auth_variables) != 1 or not auth_variables[0].whole:
        raise DeployError(
            "DEPLOY-025",
            "KEDA needs the metrics password in a single variable, but auth is not exactly one variable",
            at="[metrics].auth",
            fix='write auth = "${METRICS_BASIC_AUTH:-}", and set that variable to user:password',
        )
    trigger["metadata"]["authMode"] = "bearer"
    return PoolTriggers(
        triggers=[_add_authentication_ref_to_trigger(plan, trigger)],
        secrets={"token": auth_variables[0].name},
    )


def _prometheus_triggers(plan: Plan, unit: DeploymentUnit) -> PoolTriggers:
    if not plan.deploy.prometheus:
        raise DeployError(
            "DEPLOY-022",
            'the "prometheus" scaler needs the URL of Prometheus',
            at="[deploy].scaler",
            fix='write prometheus = "http://prometheus.monitoring.svc:9090" in [deploy]',
        )
    trigger = {
        "type": "prometheus",
        "metadata": {
            "serverAddress": plan.deploy.prometheus,
            "query": pool_demand_prometheus_query(plan, unit),
            "threshold": CommentedValue(str(_slots_per_worker(plan, unit)), "slots per worker"),
            "activationThreshold": "0",
            "ignoreNullValues": CommentedValue("false", "missing data must not scale the pool down"),
        },
    }
    return PoolTriggers(triggers=[trigger])


def pool_demand_prometheus_query(plan: Plan, unit: DeploymentUnit) -> str:
    """Return the PromQL query for a pool's waiting and running tasks. It has no data if queues are not scraped.

    Several processes report the same queues, so it takes their maximum. Each worker reports only its own busy slots.
    """
    assert unit.pool is not None
    queues = "|".join(map(_escape_regex, unit.pool.queues))
    namespace_matcher = f'namespace="{namespace(plan)}"'
    ready = f'sum(max by (queue) (celeriac_queue_runnable_tasks{{{namespace_matcher},queue=~"{queues}"}}))'
    busy = f'sum(celeriac_worker_busy_slots{{{namespace_matcher},worker=~"{_escape_regex(unit.name)}-[0-9]+@.+"}})'
    return f"{ready} + ({busy} or vector(0))"


def _rabbitmq_triggers(plan: Plan, unit: DeploymentUnit) -> PoolTriggers:
    _require_scaler_supported_by_broker(plan, "rabbitmq")
    assert unit.pool is not None
    metadata = {
        name: {
            "protocol": "amqp",
            "queueName": name,
            "mode": "QueueLength",
            "activationValue": "0",
        }
        for name in unit.pool.queues
    }
    return _triggers_with_sum_formula(
        plan,
        unit,
        "rabbitmq",
        "value",
        list(metadata.values()),
        {"host": env_variable_for_url_key(plan, "broker")},
    )


def _redis_triggers(plan: Plan, unit: DeploymentUnit) -> PoolTriggers:
    _require_scaler_supported_by_broker(plan, "redis")
    assert unit.pool is not None
    if plan.app is not None and lacks_address(plan.broker):
        raise DeployError(
            "DEPLOY-023",
            f'the scaler "{plan.deploy.scaler}" does not support a broker whose URL only the app knows',
            at="[deploy].scaler",
            fix='write the whole URL in [celeriac].broker, or choose the scaler "metrics-api"',
        )
    parts = urlsplit(plan.broker)
    server: YamlMap = {"databaseIndex": parts.path.strip("/") or "0"}
    secrets = {"password": PASSWORD_VARIABLES["redis"]}
    if parts.username:
        secrets["username"] = REDIS_USERNAME
    if parts.hostname in (*LOCAL_HOSTS, None):
        secrets["address"] = REDIS_ADDRESS
    else:
        # KEDA runs in another namespace, so a short service name must be qualified.
        host = parts.hostname if "." in parts.hostname else f"{parts.hostname}.{namespace(plan)}.svc"
        server["address"] = f"{host}:{parts.port or 6379}"
    if parts.scheme == "rediss":
        server["enableTLS"] = "true"
    lists = load_driver(capabilities_of(plan.broker)).backlog_sources(plan, unit.pool.queues)
    metadata = [{**server, "listName": name, "activationListLength": "0"} for name in lists]
    return _triggers_with_sum_formula(plan, unit, "redis", "listLength", metadata, secrets)


def _postgres_triggers(plan: Plan, unit: DeploymentUnit) -> PoolTriggers:
    _require_scaler_supported_by_broker(plan, "postgresql")
    assert unit.pool is not None
    [query] = load_driver(capabilities_of(plan.broker)).backlog_sources(plan, unit.pool.queues)
    metadata = [{"query": query, "activationTargetQueryValue": "0"}]
    return _triggers_with_sum_formula(
        plan, unit, "postgresql", "targetQueryValue", metadata, {"connection": POSTGRES_URL}
    )


def _triggers_with_sum_formula(
    plan: Plan,
    unit: DeploymentUnit,
    kind: str,
    target: str,
    metadata: list[dict[str, Any]],
    secrets: dict[str, str],
) -> PoolTriggers:
    """Create a trigger for each metadata mapping, and a formula that adds them up."""
    slots = _slots_per_worker(plan, unit)
    created = [
        _add_authentication_ref_to_trigger(
            plan, {"type": kind, "name": f"n{index}", "metadata": {**trigger, target: str(slots)}}
        )
        for index, trigger in enumerate(metadata)
    ]
    formula = " + ".join(trigger["name"] for trigger in created) if len(created) > 1 else None
    return PoolTriggers(triggers=created, formula=formula, target=slots, secrets=secrets)


def _add_authentication_ref_to_trigger(plan: Plan, trigger: dict[str, Any]) -> dict[str, Any]:
    return {**trigger, "authenticationRef": {"name": kubernetes_app_name(plan)}}


def _require_scaler_supported_by_broker(plan: Plan, scaler: str) -> None:
    scheme = scheme_of(plan.broker)
    if capabilities_of(plan.broker).scaler != scaler:
        raise DeployError(
            "DEPLOY-023",
            f'the scaler "{plan.deploy.scaler}" does not support a "{scheme}" broker',
            at="[deploy].scaler",
            known=[kind for kind, broker in BROKERS.items() if broker.scaler == scaler],
            fix='choose the scaler "metrics-api", which supports every broker',
        )


def _slots_per_worker(plan: Plan, unit: DeploymentUnit) -> int:
    slots = max_worker_concurrency(plan.pools[unit.name])
    if slots is None:
        raise DeployError(
            "DEPLOY-024",
            f'the concurrency of pool "{unit.name}" depends on the host, so KEDA cannot calculate its replicas',
            at=f"[pools.{unit.name}]",
            fix='set concurrency in the pool, or choose the scaler "metrics-api"',
        )
    return slots


def _escape_regex(text: str) -> str:
    return re.escape(text).replace("\\", "\\\\")
