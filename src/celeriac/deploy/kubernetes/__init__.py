"""The Kubernetes renderer: a Kustomize base, and an overlay for each of the plan's environments.

`base/` has one file per service. `overlays/NAME/` has patches with only that environment's changes. Secrets are
referenced by name. An autoscaled pool's Deployment has no `replicas` field, because the autoscaler manages it.
"""

from typing import Any

from celeriac.deploy.kubernetes.objects import (
    KubernetesObject,
    kubernetes_object_name,
    namespace,
    secret_instructions,
)
from celeriac.deploy.kubernetes.workloads import (
    deployment_unit_manifests,
    is_autoscaled,
    manifests_shared_by_all_services,
)
from celeriac.deploy.storage import require_storage_that_outlives_pods
from celeriac.deploy.targets import (
    plans_by_environment,
    require_unique_service_names,
)
from celeriac.deploy.units import (
    celeriac_render_command_text,
    deployment_units,
    generated_file_header_comment,
)
from celeriac.deploy.yaml import CommentedValue, Yaml, YamlMap, dump, dump_all, strip_comments_and_anchors
from celeriac.plan import Plan


def render(plan: Plan) -> dict[str, str]:
    """Return the files of base/ and overlays/NAME/.

    Raises:
        DeployError: If the plan or an environment stores data on a pod's own disk (DEPLOY-010 and 013), or
            contains a secret (DEPLOY-014).
    """
    files: dict[str, str] = {}
    base = manifests_by_file_name(plan)
    overlays = plans_by_environment(plan)
    # The base may use SQLite for development, provided that every overlay uses servers.
    for variant in overlays.values() or (plan,):
        require_storage_that_outlives_pods(variant)
    head = generated_file_header_comment(plan, "kubernetes")
    for file, objects in base.items():
        files[f"base/{file}"] = dump_all(objects, head)
    files["base/kustomization.yaml"] = dump(
        _base_kustomization_content(plan, list(base)),
        f"{head}\n{secret_instructions(plan)}{_autoscaler_instructions(plan)}",
    )
    for name, overridden in overlays.items():
        overlay = render_kustomize_overlay(
            base, manifests_by_file_name(overridden), head, _autoscaler_instructions(overridden)
        )
        files.update({f"overlays/{name}/{path}": text for path, text in overlay.items()})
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


def _base_kustomization_content(plan: Plan, files: list[str]) -> YamlMap:
    return {
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "namespace": CommentedValue(namespace(plan), "[deploy].namespace"),
        "resources": files,
    }


def _autoscaler_instructions(plan: Plan) -> str:
    """Return a comment about the pools that have no replica count, or an empty string if there are none."""
    pools = [unit.name for unit in deployment_units(plan) if is_autoscaled(unit)]
    if not pools:
        return ""
    return (
        f"\nThese pools run one pod until an autoscaler is installed: {', '.join(pools)}."
        f"\n  {celeriac_render_command_text(plan, 'keda')} --output keda && kubectl apply --server-side -k keda"
    )


def render_kustomize_overlay(
    base: dict[str, list[KubernetesObject]],
    overridden: dict[str, list[KubernetesObject]],
    head: str,
    notes: str = "",
) -> dict[str, str]:
    """Return an overlay's files: its kustomization.yaml, a patch for each changed object, and any new objects.

    Args:
        base: The objects by file, without the environment's overrides.
        overridden: The objects by file, with the overrides.
        head: The comment at the top of each file.
        notes: Further lines for the comment of kustomization.yaml.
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
                "metadata": {"name": key[1], "namespace": old["metadata"]["namespace"]},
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
    return {"kustomization.yaml": dump(kustomization, head + notes), **files}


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


def _is_list_of_named_items(value: Yaml) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) and "name" in item for item in value)


def _kind_and_name(manifest: KubernetesObject) -> tuple[str, str]:
    return manifest["kind"], manifest["metadata"]["name"]
