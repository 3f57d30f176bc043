"""The values of the Helm chart, and their JSON Schema."""

import re
from typing import Any, get_args

from celeriac.deploy.env import fixed_variables
from celeriac.deploy.keda import autoscaled_pools, cooldown_period_with_comment, describe_secret_keys
from celeriac.deploy.kubernetes.objects import (
    component_label,
    container_env,
    kubernetes_object_name,
    secret_name,
)
from celeriac.deploy.kubernetes.pods import GPU_RESOURCE, container_resources
from celeriac.deploy.kubernetes.workloads import deployment_unit_manifests
from celeriac.deploy.units import DeploymentUnit, container_image_name, deployment_units, round_up_to_seconds
from celeriac.deploy.yaml import CommentedValue, Yaml, YamlMap, strip_comments_and_anchors
from celeriac.plan import Plan, json_schema
from celeriac.plan.tables.queues import ProfileName

#: The pod scheduling fields that can be set for each pool profile.
PLACEMENT = ("nodeSelector", "tolerations", "affinity", "priorityClassName")
KINDS: tuple[str, ...] = get_args(ProfileName)
_PROFILE_COMMENTS = {
    "io": "I/O-bound pools: many slots and little CPU",
    "cpu": "CPU-bound pools: one slot per CPU. Select nodes with fast CPUs.",
    "ram": "Memory-intensive pools: one slot. Select nodes with enough memory.",
    "custom": "Pools without a profile",
}


#: The JSON Schema dialect that Helm supports.
_DIALECT = "http://json-schema.org/draft-07/schema#"
_NAME = {"type": "string", "pattern": "^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$"}
_SECRET_NAME = {"type": "string", "pattern": "^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$"}
_LABEL = {"type": "string", "pattern": "^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$"}
_CPU = {"type": ["string", "number"], "pattern": r"^([0-9]+m|[0-9]+(\.[0-9]+)?)$"}
_MEMORY = {"type": "string", "pattern": "^[0-9]+(Ki|Mi|Gi|Ti|k|M|G|T)?$"}
#: Accepts any image reference, but rejects spaces and quotes.
_IMAGE = {"type": "string", "pattern": r"^[A-Za-z0-9][A-Za-z0-9._/:@-]*$"}


def chart_values(plan: Plan, *, services: tuple[str, ...], bounded: frozenset[str]) -> YamlMap:
    """Return the chart's values for a plan.

    Args:
        plan: The plan.
        services: The services of all environments. Those that this plan lacks are disabled.
        bounded: The pools that are autoscaled in any environment. Their replicas are always written as a range, because
            Helm warns when a mapping overrides a number.
    """
    all_units = deployment_units(plan)
    return {
        "image": CommentedValue(container_image_name(plan), "[deploy].image"),
        "secret": CommentedValue(
            secret_name(plan), "the secret with the variables; create it before installing"
        ),
        "environment": CommentedValue(plan.environment or "", "the value of CELERIAC_ENV"),
        "application": CommentedValue(
            {name: value for name, value in fixed_variables(plan).items() if name != "CELERIAC_ENV"},
            "The variables that select the app and Django's settings, and mark a rendered deployment.",
        ),
        "variables": CommentedValue(
            _env_variables_read_from_secret(plan),
            "The keys to read from the secret. Pods do not start without the required ones.",
        ),
        "pools": {
            unit.name: _pool_values(plan, unit, unit.name in bounded)
            for unit in all_units
            if unit.pool is not None
        },
        "services": {name: _non_worker_service_values(name, all_units) for name in services},
        "keda": CommentedValue(
            {"enabled": bool(autoscaled_pools(plan))},
            "KEDA scales pools whose replicas are { min, max }. If you disable it, use another autoscaler."
            + (f" {note}" if (note := describe_secret_keys(plan)) else ""),
        ),
        "kinds": CommentedValue(
            {
                kind: CommentedValue(
                    {**_empty_pod_scheduling_values(), "resources": {}}, _PROFILE_COMMENTS[kind]
                )
                for kind in KINDS
            },
            "Node placement and default resources for each pool profile.",
        ),
    }


def diff_chart_values(base: Any, overridden: Any) -> Any:
    """Return the overrides that turn the values `base` into `overridden`. Mappings are merged and lists replaced."""
    base, overridden = strip_comments_and_anchors(base), strip_comments_and_anchors(overridden)
    changed: dict[str, Any] = {}
    for key, value in overridden.items():
        if key not in base:
            changed[key] = value
        elif isinstance(value, dict) and isinstance(base[key], dict):
            inner = diff_chart_values(base[key], value)
            if inner:
                changed[key] = inner
        elif value != base[key]:
            changed[key] = value
    # Helm deletes a key that is overridden with null.
    changed.update({key: None for key in base if key not in overridden})
    return changed


def _env_variables_read_from_secret(plan: Plan) -> list[dict[str, Any]]:
    return [
        {
            "name": variable["name"],
            "optional": strip_comments_and_anchors(variable["valueFrom"])["secretKeyRef"]["optional"],
        }
        for variable in container_env(plan)
        if "valueFrom" in variable
    ]


def _pool_values(plan: Plan, unit: DeploymentUnit, is_bounded: bool) -> dict[str, Any]:
    assert unit.pool is not None
    bounds = unit.replicas
    count: Any = {"min": bounds.min, "max": bounds.max} if is_bounded else bounds.min
    deployment = deployment_unit_manifests(plan, unit)[0]
    grace = deployment["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]
    values = {
        "name": kubernetes_object_name(plan, unit),
        "component": component_label(unit.title),
        "profile": CommentedValue(
            unit.pool.profile, "selects an entry of `kinds`; it does not affect the workers"
        ),
        "replicas": CommentedValue(count, f"[pools.{unit.name}].replicas"),
        "terminationGracePeriodSeconds": grace,
        "resources": container_resources(unit),
    }
    if is_bounded:
        cooldown, reason = cooldown_period_with_comment(unit)
        values["cooldownPeriod"] = CommentedValue(
            round_up_to_seconds(cooldown), f"idle time before KEDA removes a pod: {reason}"
        )
    return values


def _non_worker_service_values(name: str, all_units: tuple[DeploymentUnit, ...]) -> dict[str, Any]:
    found = [unit for unit in all_units if unit.name == name]
    values = {"enabled": bool(found), "replicas": found[0].replicas.min if found else 1}
    return {**values, "health": found[0].health} if found and found[0].health else values


def _empty_pod_scheduling_values() -> YamlMap:
    return {"nodeSelector": {}, "tolerations": [], "affinity": {}, "priorityClassName": ""}


def values_schema(plan: Plan, values: list[dict[str, Any]], environments: tuple[str, ...]) -> dict[str, Any]:
    """Return the schema of the chart's values, with ranges and choices taken from the plan's schema.

    Args:
        plan: The plan.
        values: The values of the base plan and of each environment.
        environments: The valid choices for the value "environment".
    """
    plain_values = [strip_comments_and_anchors(item) for item in values]
    # Use the smallest grace period, because an environment may have shorter time limits.
    graces: dict[str, list[int]] = {}
    for item in plain_values:
        for name, pool in item["pools"].items():
            graces.setdefault(name, []).append(pool["terminationGracePeriodSeconds"])
    plan_pool_schema = json_schema()["properties"]["pools"]["additionalProperties"]["properties"]
    pools = {
        name: _pool_schema(plan_pool_schema, min(grace_periods)) for name, grace_periods in graces.items()
    }
    services = {
        name: _object_schema(
            {
                "enabled": {"type": "boolean"},
                "replicas": {"type": "integer", "minimum": 1},
                "health": {"type": "string", "pattern": "^/"},
            }
        )
        for name in plain_values[0]["services"]
    }
    variable = _object_schema(
        {
            "name": {"type": "string", "pattern": "^[A-Za-z_][A-Za-z0-9_]*$"},
            "optional": {"type": "boolean"},
        },
        required=True,
    )
    return {
        "$schema": _DIALECT,
        "title": f"Values of {plan.name}",
        **_object_schema(
            {
                "image": _IMAGE,
                "secret": _SECRET_NAME,
                "environment": {"enum": ["", *environments]},
                "application": {"type": "object", "additionalProperties": {"type": "string"}},
                "variables": {"type": "array", "items": variable},
                "pools": _object_schema(pools),
                "services": _object_schema(services),
                "keda": _object_schema({"enabled": {"type": "boolean"}}),
                "kinds": _object_schema({kind: _pod_placement_and_resources_schema() for kind in KINDS}),
                "global": {"type": "object"},
            }
        ),
        "required": ["image", "secret", "pools"],
    }


def _pool_schema(plan_pool_schema: dict[str, Any], grace: int) -> dict[str, Any]:
    schema = _object_schema(
        {
            "name": _NAME,
            "component": _LABEL,
            "profile": _remove_env_variable_alternatives_from_schema(plan_pool_schema["profile"]),
            "replicas": _remove_env_variable_alternatives_from_schema(plan_pool_schema["replicas"]),
            "terminationGracePeriodSeconds": {
                "description": "At least twice the longest time limit, so that a busy worker is not killed.",
                "type": "integer",
                "minimum": grace,
            },
            "resources": _resources_schema(),
        },
        required=True,
    )
    schema["properties"]["cooldownPeriod"] = {"type": "integer", "minimum": 1}
    return schema


def _pod_placement_and_resources_schema() -> dict[str, Any]:
    return _object_schema(
        {
            "nodeSelector": {"type": "object", "additionalProperties": {"type": "string"}},
            "tolerations": {"type": "array", "items": {"type": "object"}},
            "affinity": {"type": "object"},
            "priorityClassName": {"type": "string"},
            "resources": _resources_schema(),
        }
    )


def _resources_schema() -> YamlMap:
    amounts = _object_schema(
        {"cpu": _CPU, "memory": _MEMORY, GPU_RESOURCE: {"type": "integer", "minimum": 0}}
    )
    return _object_schema({"requests": amounts, "limits": amounts})


def _object_schema(properties: dict[str, Any], *, required: bool = False) -> dict[str, Any]:
    result = {"type": "object", "properties": properties, "additionalProperties": False}
    return {**result, "required": list(properties)} if required else result


def _remove_env_variable_alternatives_from_schema(schema: Yaml) -> Yaml:
    """Remove the `${VARIABLE}` alternatives from a schema, because Helm does not expand variables."""
    if isinstance(schema, list):
        return [
            _remove_env_variable_alternatives_from_schema(item)
            for item in schema
            if not _is_schema_for_env_variable_reference(item)
        ]
    if not isinstance(schema, dict):
        return schema
    cleaned = {
        key: _remove_env_variable_alternatives_from_schema(item)
        for key, item in schema.items()
        if key != "default"
    }
    choices = cleaned.get("anyOf")
    if isinstance(choices, list) and len(choices) == 1:
        return {**{key: item for key, item in cleaned.items() if key != "anyOf"}, **choices[0]}
    return cleaned


def _is_schema_for_env_variable_reference(schema: Yaml) -> bool:
    pattern = schema.get("pattern", "") if isinstance(schema, dict) else ""
    return bool(re.match(re.escape(r"\$\{"), pattern))
