"""The examples, the templates and the manual import only what the API reference lists."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
REFERENCE = runpy.run_path(str(ROOT / "scripts" / "api_reference.py"))
FROM_IMPORT = re.compile(r"^[ >]*from (celeriac(?:\.\w+)*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)
IMPORT = re.compile(r"^[ >]*import (celeriac(?:\.\w+)+)", re.MULTILINE)


def private_imports(text):
    modules = REFERENCE["MODULES"]
    private = [module for module in IMPORT.findall(text) if module not in modules]
    for module, names in FROM_IMPORT.findall(text):
        public = REFERENCE["public_names"](module) if module in modules else ()
        imported = re.findall(r"(\w+)(?: as \w+)?", names)
        private += [f"{module}.{name}" for name in imported if name not in public]
    return private


@pytest.mark.parametrize("folder", ["docs", "examples", "src/celeriac/onboarding/scaffold/templates"])
def test_only_public_names_are_imported(folder):
    files = [
        path
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".py", ".jinja", ".md") and ".venv" not in path.parts
    ]

    assert files
    assert {str(path): names for path in files if (names := private_imports(path.read_text()))} == {}


def test_private_imports_are_found():
    text = (
        "import celeriac.flow\nfrom celeriac import (\nTask as T, hidden)\nfrom celeriac.testing import Bench"
    )

    assert private_imports(text) == ["celeriac.flow", "celeriac.hidden", "celeriac.testing.Bench"]
