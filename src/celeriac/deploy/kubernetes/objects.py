"""Names, labels and environment variables that all Kubernetes objects of a plan share."""

import re
from typing import Any

from celeriac.deploy.env import (
    compose_managed_servers,
    env_variable_for_url_key,
    env_variables_to_forward,
    fixed_variables,
)
from celeriac.deploy.units import DeploymentUnit
from celeriac.deploy.yaml import CommentedValue, YamlMap
from celeriac.plan import Plan
from celeriac.plan.reading import URL_OVERRIDE_VARIABLES
from celeriac.plan.topology import kubernetes_name, to_dns_label

#: Source: kubernetes.io, "Labels and Selectors"
_LABEL_VALUE = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?\Z")

type KubernetesObject = dict[str, Any]


def kubernetes_app_name(plan: Plan) -> str:
    """Return the plan's name as a valid Kubernetes name."""
    return to_dns_label(plan.name)


def kubernetes_object_name(plan: Plan, unit: DeploymentUnit) -> str:
    """Return the name of a unit's Kubernetes objects."""
    return kubernetes_name(plan, unit.name)


def service_name(plan: Plan, unit: DeploymentUnit) -> str:
    """Return the name of a unit's Service. Unlike other names, it must start with a letter (RFC 1035)."""
    name = kubernetes_object_name(plan, unit)
    return name if name[0].isalpha() else to_dns_label(f"svc-{name}")


def component_label(title: str) -> str:
    """Return a unit's component label. Unlike object names, labels allow capitals, dots and underscores."""
    return title if _LABEL_VALUE.match(title) else to_dns_label(title)


def recommended_labels(plan: Plan, title: str | None = None) -> dict[str, str]:
    """Return the recommended labels. Source: kubernetes.io, "Recommended Labels"."""
    labels = {
        "app.kubernetes.io/part-of": kubernetes_app_name(plan),
        "app.kubernetes.io/managed-by": "celeriac",
    }
    return {**selector_labels(plan, title), **labels} if title else labels


def selector_labels(plan: Plan, title: str) -> dict[str, str]:
    """Return the labels that select a unit's pods. They must never change, because selectors are immutable."""
    return {
        "app.kubernetes.io/name": kubernetes_app_name(plan),
        "app.kubernetes.io/component": component_label(title),
    }


def object_metadata(plan: Plan, name: str, title: str | None = None) -> KubernetesObject:
    """Return the metadata of an object in the plan's namespace."""
    return {"name": name, "namespace": namespace(plan), "labels": recommended_labels(plan, title)}


def namespace(plan: Plan) -> str:
    """Return the plan's Kubernetes namespace."""
    return plan.deploy.namespace or kubernetes_app_name(plan)


def volume_claim_name(plan: Plan, volume: str) -> str:
    """Return the name of the PersistentVolumeClaim for a shared volume."""
    return to_dns_label(f"{plan.name}-{volume}")


def secret_name(plan: Plan) -> str:
    """Return the name of the Secret that holds the plan's variables. The operator must create it."""
    return f"{kubernetes_app_name(plan)}-environment"


def container_env(plan: Plan) -> list[Any]:
    """Return the `env` of a container. Each name appears once, because server-side apply rejects duplicates."""
    local_keys = frozenset(address.key for address in compose_managed_servers(plan))
    usages: dict[str, list[str]] = {}
    for key in URL_OVERRIDE_VARIABLES:
        if key not in plan.beside_broker:
            usages.setdefault(env_variable_for_url_key(plan, key), []).append(f"[celeriac].{key}")
    # A URL that points to localhost does not work in a pod, so the secret must override it.
    required = {env_variable_for_url_key(plan, key) for key in local_keys}
    url_keys = {f"[celeriac].{key}" for key in URL_OVERRIDE_VARIABLES}
    for variable in env_variables_to_forward(plan, local_keys):
        usages.setdefault(variable.name, []).extend(variable.at)
        # A part of a URL, such as its password, is not needed if the secret overrides the whole URL.
        if variable.required and (variable.whole or not set(variable.at) <= url_keys):
            required.add(variable.name)
    variables: list[Any] = [
        _env_entry_from_secret(plan, name, ", ".join(dict.fromkeys(keys)), optional=name not in required)
        for name, keys in usages.items()
    ]
    return [*variables, *({"name": name, "value": value} for name, value in fixed_variables(plan).items())]


def secret_instructions(plan: Plan) -> str:
    """Return a comment that explains how to create the secret, and lists its keys."""
    lines = [
        "Create a secret with these variables. Pods do not start without those marked (required).",
        f"  kubectl -n {namespace(plan)} create secret generic {secret_name(plan)} --from-env-file=.env",
    ]
    for variable in container_env(plan):
        if "valueFrom" in variable:
            note = variable["valueFrom"]
            required_mark = "" if note.value["secretKeyRef"]["optional"] else " (required)"
            lines.append(f"  {variable['name']}: {note.text}{required_mark}")
    return "\n".join(lines)


def _env_entry_from_secret(plan: Plan, name: str, usage: str, *, optional: bool) -> YamlMap:
    reference: YamlMap = {"name": secret_name(plan), "key": name, "optional": optional}
    return {"name": name, "valueFrom": CommentedValue({"secretKeyRef": reference}, usage)}
