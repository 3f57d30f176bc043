"""The Kubernetes renderer: a Kustomize base, and an overlay for each of the plan's environments.

`base/` has one file per service. `overlays/NAME/` has patches with only that environment's changes. Secrets are
referenced by name. An autoscaled pool's Deployment has no `replicas` field, because the autoscaler manages it.
"""

from __future__ import annotations

from typing import Any

from celeriac.deploy.kubernetes.objects import Object, container_env, namespace, object_name, secret_name
from celeriac.deploy.kubernetes.workloads import shared_objects, unit_manifests
from celeriac.deploy.targets import read_plan_as_written, require_network_stores, require_unique_names
from celeriac.deploy.units import deployment_units, header_comment
from celeriac.deploy.yaml import CommentedValue, dump, dump_all, strip_comments_and_anchors
from celeriac.plan import Plan


def render(plan: Plan) -> dict[str, str]:
    """Return the files of base/ and overlays/NAME/.

    Raises:
        DeployError: If the plan or an environment uses a store that pods cannot share (DEPLOY-010).
    """
    files: dict[str, str] = {}
    base = objects_by_file(plan)
    overlays = {} if plan.environment or plan.source is None else _plans_by_environment(plan)
    # The base may use SQLite for development, provided that every overlay uses servers.
    if not overlays:
        require_network_stores(plan, "Kubernetes")
    head = header_comment(plan, "kubernetes")
    for file, objects in base.items():
        files[f"base/{file}"] = dump_all(objects, head)
    files["base/kustomization.yaml"] = dump(_kustomization(plan, list(base)), _base_header_comment(plan))
    for name, overridden in overlays.items():
        files.update(
            {
                f"overlays/{name}/{path}": text
                for path, text in render_overlay(base, objects_by_file(overridden), head).items()
            }
        )
    return files


def objects_by_file(plan: Plan) -> dict[str, list[Object]]:
    """Return the plan's Kubernetes objects, grouped by file name."""
    all_units = deployment_units(plan)
    # Each unit gets a file with its name, so these two names are reserved.
    reserved = [(item, item) for item in ("shared", "kustomization")]
    require_unique_names(
        plan, "Kubernetes", [*reserved, *((unit.name, object_name(plan, unit)) for unit in all_units)]
    )
    files = {"shared.yaml": shared_objects(plan, all_units)}
    for unit in all_units:
        files[f"{object_name(plan, unit)}.yaml"] = unit_manifests(plan, unit)
    return files


def _plans_by_environment(plan: Plan) -> dict[str, Plan]:
    assert plan.source is not None
    overridden = {name: read_plan_as_written(plan.source, name) for name in plan.environments}
    for variant in overridden.values():
        require_network_stores(variant, "Kubernetes")
    return overridden


def _kustomization(plan: Plan, files: list[str]) -> dict[str, Any]:
    return {
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "namespace": CommentedValue(namespace(plan), "[deploy].namespace"),
        "resources": files,
    }


def _base_header_comment(plan: Plan) -> str:
    lines = [
        header_comment(plan, "kubernetes"),
        "Create a secret with these variables. Pods do not start without those marked (required).",
        f"  kubectl -n {namespace(plan)} create secret generic {secret_name(plan)} --from-env-file=.env",
    ]
    for variable in container_env(plan):
        if "valueFrom" in variable:
            note = variable["valueFrom"]
            needed = "" if note.value["secretKeyRef"]["optional"] else " (required)"
            lines.append(f"  {variable['name']}: {note.text}{needed}")
    return "\n".join(lines)


def render_overlay(
    base: dict[str, list[Object]], overridden: dict[str, list[Object]], head: str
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
        steps = json_patch(strip_comments_and_anchors(old), strip_comments_and_anchors(after[key]))
        if steps:
            name = f"{key[1]}-{key[0].lower()}.yaml"
            files[name] = dump(steps, head)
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


def json_patch(old: Any, new: Any, path: str = "") -> list[dict[str, Any]]:
    """Return the JSON Patch (RFC 6902) that transforms `old` into `new`.

    Lists of named items, such as containers and variables, are patched item by item. Other lists are replaced.
    """
    if old == new:
        return []
    if _is_named_list(old) and _is_named_list(new):
        return _patch_named_list(old, new, path)
    if not isinstance(old, dict) or not isinstance(new, dict):
        return [{"op": "replace", "path": path, "value": new}]
    steps: list[dict[str, Any]] = []
    for key in dict.fromkeys((*old, *new)):
        place = f"{path}/{str(key).replace('~', '~0').replace('/', '~1')}"
        if key not in new:
            steps.append({"op": "remove", "path": place})
        elif key not in old:
            steps.append({"op": "add", "path": place, "value": new[key]})
        else:
            steps += json_patch(old[key], new[key], place)
    return steps


def _patch_named_list(old: list[Any], new: list[Any], path: str) -> list[dict[str, Any]]:
    wanted = [item["name"] for item in new]
    steps: list[dict[str, Any]] = []
    left = list(old)
    for at in reversed(range(len(old))):
        if old[at]["name"] not in wanted:
            steps.append({"op": "remove", "path": f"{path}/{at}"})
            del left[at]
    for at, item in enumerate(new):
        if at < len(left) and left[at]["name"] == item["name"]:
            steps += json_patch(left[at], item, f"{path}/{at}")
        elif item in left[at:]:
            return [{"op": "replace", "path": path, "value": new}]  # the order has changed
        else:
            steps.append({"op": "add", "path": f"{path}/{at}", "value": item})
            left.insert(at, item)
    return (
        steps
        if [item["name"] for item in left] == wanted
        else [{"op": "replace", "path": path, "value": new}]
    )


def _is_named_list(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) and "name" in item for item in value)


def _kind_and_name(manifest: Object) -> tuple[str, str]:
    return manifest["kind"], manifest["metadata"]["name"]
