"""Validation of KEDA and Prometheus Operator objects, with npm packages that are generated from their Go types.

A cluster rejects fields with the wrong type or value, and drops unknown fields. The packages' validators report the
former, and TypeScript the latter.
"""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

from support.npm_packages import npm_packages

#: API group → the npm package with its types
_PACKAGES = {"keda.sh": "keda", "monitoring.coreos.com": "prometheus-operator"}
_PINNED = (
    "@kubernetes-models/keda@2.0.0",
    "@kubernetes-models/prometheus-operator@6.0.0",
    "typescript@5.9.3",
)
_VALIDATE = """\
import { readFileSync } from "node:fs";
for (const [at, [module, kind, object]] of JSON.parse(readFileSync(0, "utf8")).entries()) {
  try {
    new (await import(module))[kind](object).validate();
  } catch (error) {
    console.log(`${at}: ${error.message}`);
  }
}
"""


def schema_violations(objects: list[Any], folder: Path) -> list[str]:
    """List the fields that a cluster would reject or drop. Each line starts with the object's number.

    `folder` is an empty working directory.
    """
    modules = npm_packages("custom-resources", *_PINNED)
    (folder / "node_modules").symlink_to(modules)
    found = []
    for each in objects:
        group, version = each["apiVersion"].split("/")
        found.append(
            [f"@kubernetes-models/{_PACKAGES[group]}/{group}/{version}/{each['kind']}", each["kind"], each]
        )
    return _rejected_fields(found, folder) + _unknown_fields(found, folder)


def _rejected_fields(objects: list[Any], folder: Path) -> list[str]:
    (folder / "validate.mjs").write_text(_VALIDATE)
    node = shutil.which("node")
    assert node is not None, "npm is here, and node is not"
    asked = subprocess.run(
        [node, "validate.mjs"],
        input=json.dumps(objects),
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert asked.returncode == 0, asked.stderr
    return asked.stdout.splitlines()


def _unknown_fields(objects: list[Any], folder: Path) -> list[str]:
    """Find unknown fields by compiling the objects as TypeScript literals, which may not have extra properties."""
    lines = [
        f'export const n{at}: import("{module}").I{kind} = {json.dumps(each)};'
        for at, (module, kind, each) in enumerate(objects)
    ]
    (folder / "objects.ts").write_text("\n".join(lines))
    strictly = ["--noEmit", "--strict", "--skipLibCheck", "--module", "nodenext", "--pretty", "false"]
    checked = subprocess.run(
        [str(folder / "node_modules" / ".bin" / "tsc"), *strictly, "objects.ts"],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    said = checked.stdout.splitlines()
    assert bool(said) == bool(checked.returncode), checked.stdout + checked.stderr
    # objects.ts(LINE,COLUMN): error …, an object on each line; an indented line goes on with the one before.
    return [
        f"{int(line.partition('(')[2].partition(',')[0]) - 1}: {line.partition(': ')[2]}"
        if line[0] != " "
        else line
        for line in said
    ]
