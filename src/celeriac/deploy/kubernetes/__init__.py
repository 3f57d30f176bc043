"""The Kubernetes renderer: a Kustomize base, and an overlay for each of the plan's environments.

`base/` has one file per service. `overlays/NAME/` has patches with only that environment's changes. Secrets are
referenced by name. An autoscaled pool's Deployment has no `replicas` field, because the autoscaler manages it.
"""

from __future__ import annotations

from typing import Any

from celeriac.deploy.kubernetes.objects import (
    KubernetesObject,
    container_env,
    kubernetes_object_name,
    namespace,
    secret_name,
)
from celeriac.deploy.kubernetes.workloads import deployment_unit_manifests, manifests_shared_by_all_services
from celeriac.deploy.targets import (
    read_plan_with_variable_defaults,
    reject_host_local_broker_and_stores,
    require_unique_service_names,
)
from celeriac.deploy.units import deployment_units, generated_file_header_comment
from celeriac.deploy.yaml import CommentedValue, dump, dump_all, strip_comments_and_anchors
from celeriac.plan import Plan


def render(plan: Plan) -> dict[str, str]:
    """Return the files of base/ and overlays/NAME/.

    Raises:
        DeployError: If the plan or an environment uses a store that pods cannot share (DEPLOY-010).
    """
    files: dict[str, str] = {}
    base = manifests_by_file_name(plan)
    overlays = {} if plan.environment or plan.source is None else _plans_by_environment(plan)
    # The base may use SQLite for development, provided that every overlay uses servers.
    if not overlays:
        reject_host_local_broker_and_stores(plan, "Kubernetes")
    head = generated_file_header_comment(plan, "kubernetes")
    for file, objects in base.items():
        files[f"base/{file}"] = dump_all(objects, head)
    files["base/kustomization.yaml"] = dump(
        _base_kustomization_content(plan, list(base)), _base_header_comment(plan)
    )
    for name, overridden in overlays.items():
        files.update(
            {
                f"overlays/{name}/{path}": text
                for path, text in render_kustomize_overlay(
                    base, manifests_by_file_name(overridden), head
                ).items()
            }
        )
    return files


def manifests_by_file_name(plan: Plan) -> dict[str, list[KubernetesObject]]:
    """Return the plan's Kubernetes objects, grouped by file name."""
    all_units = deployment_units(plan)
    # Each unit gets a file with its name, so these two names are reserved.
    reserved = [(item, item) for item in ("shared", "kustomization")]
    require_unique_service_names(
        plan,
        "Kubernetes",
        [*reserved, *((unit.name, kubernetes_object_name(plan, unit)) for unit in all_units)],
    )
    files = {"shared.yaml": manifests_shared_by_all_services(plan, all_units)}
    for unit in all_units:
        files[f"{kubernetes_object_name(plan, unit)}.yaml"] = deployment_unit_manifests(plan, unit)
    return files


def _plans_by_environment(plan: Plan) -> dict[str, Plan]:
    assert plan.source is not None
    overridden = {name: read_plan_with_variable_defaults(plan.source, name) for name in plan.environments}
    for variant in overridden.values():
        reject_host_local_broker_and_stores(variant, "Kubernetes")
    return overridden


def _base_kustomization_content(plan: Plan, files: list[str]) -> dict[str, Any]:
    return {
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "namespace": CommentedValue(namespace(plan), "[deploy].namespace"),
        "resources": files,
    }


def _base_header_comment(plan: Plan) -> str:
    lines = [
        generated_file_header_comment(plan, "kubernetes"),
        "Create a secret with these variables. Pods do not start without those marked (required).",
        f"  kubectl -n {namespace(plan)} create secret generic {secret_name(plan)} --from-env-file=.env",
    ]
    for variable in container_env(plan):
        if "valueFrom" in variable:
            note = variable["valueFrom"]
            required_mark = "" if note.value["secretKeyRef"]["optional"] else " (required)"
            lines.append(f"  {variable['name']}: {note.text}{required_mark}")
    return "\n".join(lines)


def render_kustomize_overlay(
    base: dict[str, list[KubernetesObject]], overridden: dict[str, list[KubernetesObject]], head: str
) -> dict[str, str]:
    """Return an overlay's files: its kustomization.yaml, a patch for each changed object, and any new objects.

    Args:
        base: The objects by file, without the environment's overrides.
        overridden: The objects by file, with the overrides.
        head: The comment at the top of each file.
    """
    before = {_kind_and_name(manifest): manifest for objects in base.values() for manifest in objects}
    after = {_kind_and_name(manifest): manifest for objects in overridden.values() for manifest in objects}
    files: dict[str, str] = {}
    patches: list[dict[str, Any]] = []
    for key, old in before.items():
        if key not in after:
            name = f"without-{key[1]}-{key[0].lower()}.yaml"
            removed = {
                "apiVersion": old["apiVersion"],
                "kind": key[0],
                "metadata": {"name": key[1]},
                "$patch": "delete",
            }
            files[name] = dump(removed, head)
            patches.append({"path": name})
            continue
        operations = compute_json_patch(
            strip_comments_and_anchors(old), strip_comments_and_anchors(after[key])
        )
        if operations:
            name = f"{key[1]}-{key[0].lower()}.yaml"
            files[name] = dump(operations, head)
            patches.append({"path": name, "target": {"kind": key[0], "name": key[1]}})
    added = [manifest for key, manifest in after.items() if key not in before]
    resources = ["../../base"]
    if added:
        files["added.yaml"] = dump_all(added, head)
        resources.append("added.yaml")
    kustomization: dict[str, Any] = {
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "resources": resources,
    }
    if patches:
        kustomization["patches"] = patches
    return {"kustomization.yaml": dump(kustomization, head), **files}


def compute_json_patch(old: Any, new: Any, path: str = "") -> list[dict[str, Any]]:
    """Return the JSON Patch (RFC 6902) that transforms `old` into `new`.

    Lists of named items, such as containers and variables, are patched item by item. Other lists are replaced.
    """
    if old == new:
        return []
    if _is_list_of_named_items(old) and _is_list_of_named_items(new):
        return _json_patch_for_list_of_named_items(old, new, path)
    if not isinstance(old, dict) or not isinstance(new, dict):
        return [{"op": "replace", "path": path, "value": new}]
    operations: list[dict[str, Any]] = []
    for key in dict.fromkeys((*old, *new)):
        pointer = f"{path}/{str(key).replace('~', '~0').replace('/', '~1')}"
        if key not in new:
            operations.append({"op": "remove", "path": pointer})
        elif key not in old:
            operations.append({"op": "add", "path": pointer, "value": new[key]})
        else:
            operations += compute_json_patch(old[key], new[key], pointer)
    return operations


def _json_patch_for_list_of_named_items(old: list[Any], new: list[Any], path: str) -> list[dict[str, Any]]:
    wanted = [item["name"] for item in new]
    operations: list[dict[str, Any]] = []
    patched = list(old)
    for index in reversed(range(len(old))):
        if old[index]["name"] not in wanted:
            operations.append({"op": "remove", "path": f"{path}/{index}"})
            del patched[index]
    for index, item in enumerate(new):
        if index < len(patched) and patched[index]["name"] == item["name"]:
            operations += compute_json_patch(patched[index], item, f"{path}/{index}")
        elif item in patched[index:]:
            return [{"op": "replace", "path": path, "value": new}]  # the order has changed
        else:
            operations.append({"op": "add", "path": f"{path}/{index}", "value": item})
            patched.insert(index, item)
    return (
        operations
        if [item["name"] for item in patched] == wanted
        else [{"op": "replace", "path": path, "value": new}]
    )


def _is_list_of_named_items(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) and "name" in item for item in value)


def _kind_and_name(manifest: KubernetesObject) -> tuple[str, str]:
    return manifest["kind"], manifest["metadata"]["name"]
