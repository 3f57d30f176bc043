"""ARCHITECTURE.md lists every package, and the contributors' pages name only files that exist."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def test_every_package_is_listed():
    table = (ROOT / "ARCHITECTURE.md").read_text().partition("## Packages")[2].partition("\n## ")[0]
    listed = {
        name for row in table.splitlines() for name in re.findall(r"`(\w+)`", row[1:].partition("|")[0])
    }
    packages = {path.parent.name for path in (ROOT / "src/celeriac").glob("*/__init__.py")}
    assert listed == packages | {"celeriac_probe"}


def test_every_package_and_public_module_is_in_one_part():
    table = (ROOT / "ARCHITECTURE.md").read_text().partition("\n| Part |")[2].partition("\n## ")[0]
    source = ROOT / "src/celeriac"
    packages = [path.parent.name for path in source.glob("*/__init__.py")]
    modules = [path.stem for path in source.glob("[a-z]*.py")]
    assert sorted(re.findall(r"`(\w+)`", table)) == sorted(packages + modules)


@pytest.mark.parametrize(
    "page", ["ARCHITECTURE.md", "design/permits.md", "design/waits.md", "design/journals.md"]
)
def test_every_named_path_exists(page):
    paths = re.findall(r"`((?:\w+/)+(?:\w+\.\w+)?)`", (ROOT / page).read_text())
    assert paths
    for path in paths:
        assert (ROOT / "src/celeriac" / path).exists() or (ROOT / path).exists(), path
