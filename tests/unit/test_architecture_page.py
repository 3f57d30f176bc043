"""ARCHITECTURE.md lists every package."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_every_package_is_listed():
    table = (ROOT / "ARCHITECTURE.md").read_text().partition("## Packages")[2].partition("\n## ")[0]
    listed = {
        name for row in table.splitlines() for name in re.findall(r"`(\w+)`", row[1:].partition("|")[0])
    }
    packages = {path.parent.name for path in (ROOT / "src/celeriac").glob("*/__init__.py")}
    assert listed == packages | {"celeriac_probe"}
