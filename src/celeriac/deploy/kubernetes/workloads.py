"""The Kubernetes objects for each service, and the objects that all services share."""

from collections.abc import Iterable
from typing import Any

from celeriac.deploy.kubernetes.objects import (
    KubernetesObject,
    kubernetes_app_name,
    kubernetes_object_name,
    object_metadata,
    recommended_labels,
    selector_labels,
    service_name,
    volume_claim_name,
)
from celeriac.deploy.kubernetes.pods import (
    metrics_port,
    plan_text_for_config_map,
    pod_template,
    state_claim_name,
    volume_names_by_folder,
)
from celeriac.deploy.units import DeploymentUnit, worker_resources
from celeriac.deploy.yaml import CommentedValue
from celeriac.plan import Plan


def deployment_unit_manifests(plan: Plan, unit: DeploymentUnit) -> list[KubernetesObject]:
    """Return a unit's Deployment, and its PodDisruptionBudget, Service or volume claim if it needs one."""
    objects = [_deployment_manifest(plan, unit)]
    if unit.kind == "worker":
        objects.append(_disruption_budget_manifest(plan, unit))
    if unit.port is not None:
        objects.append(_service_manifest(plan, unit))
    if claim := state_claim_name(plan, unit):
        objects.append(
            _volume_claim_manifest(plan, claim, ["ReadWriteOnce"], CommentedValue("1Gi", "keep_history"))
        )
    return objects


def is_autoscaled(unit: DeploymentUnit) -> bool:
    """Return whether an autoscaler manages the number of pods."""
    return unit.replicas.max > unit.replicas.min


def _deployment_manifest(plan: Plan, unit: DeploymentUnit) -> KubernetesObject:
    spec: dict[str, Any] = {}
    if not is_autoscaled(unit):
        spec["replicas"] = unit.replicas.min
        if unit.pool is not None:
            spec["replicas"] = CommentedValue(unit.replicas.min, f"[pools.{unit.name}].replicas")
    # Start a new pod before draining an old one. Leases prevent a task from running in both.
    # With GPUs the order is reversed, because the new pod may need those of the old one.
    surge = 0 if worker_resources(unit).gpus else 1
    strategy = {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1 - surge, "maxSurge": surge}}
    if state_claim_name(plan, unit):
        # The old pod must write its files and release the volume first.
        strategy = {"type": "Recreate"}
    spec.update(
        {
            "revisionHistoryLimit": 5,
            "minReadySeconds": 10,
            "progressDeadlineSeconds": 600,
            "strategy": strategy,
            "selector": {"matchLabels": selector_labels(plan, unit.title)},
            "template": pod_template(plan, unit),
        }
    )
    meta = object_metadata(plan, kubernetes_object_name(plan, unit), unit.title)
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": meta, "spec": spec}


def _disruption_budget_manifest(plan: Plan, unit: DeploymentUnit) -> KubernetesObject:
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": object_metadata(plan, kubernetes_object_name(plan, unit), unit.title),
        "spec": {
            "maxUnavailable": 1,
            "unhealthyPodEvictionPolicy": CommentedValue(
                "AlwaysAllow", "unready workers do not block a node drain during a broker outage"
            ),
            "selector": {"matchLabels": selector_labels(plan, unit.title)},
        },
    }


def _service_manifest(plan: Plan, unit: DeploymentUnit) -> KubernetesObject:
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": object_metadata(plan, service_name(plan, unit), unit.title),
        "spec": {
            "selector": selector_labels(plan, unit.title),
            "ports": [{"name": "http", "port": unit.port, "targetPort": "http"}],
        },
    }


def service_account_manifest(plan: Plan) -> KubernetesObject:
    """Return the pods' service account, which has no access to the Kubernetes API."""
    return {
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": object_metadata(plan, kubernetes_app_name(plan)),
        "automountServiceAccountToken": False,
    }


def plan_config_map_manifest(plan: Plan) -> KubernetesObject | None:
    """Return a ConfigMap with the unexpanded plan file, or None if the plan is only in the image."""
    text = plan_text_for_config_map(plan)
    if text is None:
        return None
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": object_metadata(plan, f"{kubernetes_app_name(plan)}-plan"),
        "data": {"celeriac.toml": text},
    }


def volume_claim_manifests(plan: Plan) -> list[KubernetesObject]:
    """Return a ReadWriteMany PersistentVolumeClaim for each shared directory."""
    folders = volume_names_by_folder(plan)
    return [
        _volume_claim_manifest(
            plan,
            volume_claim_name(plan, folders[folder]),
            CommentedValue(["ReadWriteMany"], "the storage class must support mounting on several nodes"),
            CommentedValue(f"{-(-size // 2**20)}Mi", f"[deploy.shared] {folder}"),
        )
        for folder, size in plan.deploy.shared.items()
    ]


def _volume_claim_manifest(
    plan: Plan, name: str, access_modes: list[str] | CommentedValue, size: CommentedValue
) -> KubernetesObject:
    keep = CommentedValue("keep", "keeps the files when the Helm release is uninstalled")
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {**object_metadata(plan, name), "annotations": {"helm.sh/resource-policy": keep}},
        "spec": {"accessModes": access_modes, "resources": {"requests": {"storage": size}}},
    }


def manifests_shared_by_all_services(
    plan: Plan, all_units: Iterable[DeploymentUnit]
) -> list[KubernetesObject]:
    """Return the objects that do not belong to a single unit."""
    listening = [unit for unit in all_units if unit.port is not None]
    objects = [
        service_account_manifest(plan),
        plan_config_map_manifest(plan),
        *volume_claim_manifests(plan),
        network_policy_manifest(plan, listening),
    ]
    return [manifest for manifest in objects if manifest is not None]


def network_policy_manifest(plan: Plan, listening: list[DeploymentUnit]) -> KubernetesObject:
    """Allow ingress to the web server and metrics from anywhere, and to the console and Flower from this namespace.

    Egress is not restricted, because Celeriac cannot know which services the tasks call.
    """
    ingress: list[Any] = []
    if plan.metrics is not None:
        ports = [{"protocol": "TCP", "port": metrics_port(plan)}]
        ingress.append(
            CommentedValue(
                {"from": [{"namespaceSelector": {}}], "ports": ports}, "Prometheus, in any namespace"
            )
        )
    web_ports = [
        {"protocol": "TCP", "port": unit.port} for unit in listening if unit.kind in ("console", "flower")
    ]
    if web_ports:
        ingress.append({"from": [{"podSelector": {}}], "ports": web_ports})
    ingress += [
        CommentedValue({"ports": [{"protocol": "TCP", "port": unit.port}]}, "[deploy.web], from anywhere")
        for unit in listening
        if unit.kind == "web"
    ]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": object_metadata(plan, kubernetes_app_name(plan)),
        "spec": {
            # The application's own pods may be part of the same project, so `part-of` alone would isolate them too.
            "podSelector": {"matchLabels": recommended_labels(plan)},
            "policyTypes": ["Ingress"],
            "ingress": ingress,
        },
    }
