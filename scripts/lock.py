"""Write the newest version of everything that is tested, within the ranges of pyproject.toml, to constraints.txt."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
HEAD = (
    "# The tested versions, which every `pip install` in the Makefile uses. Update them with `make newest`.\n"
)


def main() -> None:
    wanted = ["--editable", ".", *(f"--group={group}" for group in ("dev", "examples", "docs", "mutants"))]
    dry_run = ["install", "--quiet", "--dry-run", "--ignore-installed", "--report", "-", *wanted]
    resolved = subprocess.run(
        [sys.executable, "-m", "pip", *dry_run], cwd=ROOT, check=True, stdout=subprocess.PIPE
    )
    packages = [each["metadata"] for each in json.loads(resolved.stdout)["install"]]
    names = {re.sub(r"[-_.]+", "-", each["name"]).lower(): each["version"] for each in packages}
    names.pop("celeriac")
    lines = [f"{name}=={version}\n" for name, version in sorted(names.items())]
    (ROOT / "constraints.txt").write_text(HEAD + "".join(lines))


if __name__ == "__main__":
    main()
