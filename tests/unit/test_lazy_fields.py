"""No field of a class has a lazily imported type.

Dataclasses, named tuples and structs read their annotations when they are defined, which runs the import. If that is
circular, they hide the error, and leave a package half imported. Import such a type under `TYPE_CHECKING`.
"""

import ast
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src"


def lazy_field_types(source: str) -> set[str]:
    tree = ast.parse(source)
    imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy]
    lazy = {(alias.asname or alias.name).partition(".")[0] for node in imports for alias in node.names}
    used = set()
    for kind in (node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)):
        if not (kind.bases or kind.decorator_list):
            continue
        for field in (node for node in kind.body if isinstance(node, ast.AnnAssign)):
            used |= {node.id for node in ast.walk(field.annotation) if isinstance(node, ast.Name)}
    return used & lazy


@pytest.mark.slow
def test_no_field_has_a_lazily_imported_type():
    sources = {str(path.relative_to(SOURCE)): path.read_text() for path in SOURCE.rglob("*.py")}
    found = {name: lazy_field_types(text) for name, text in sources.items() if "\nlazy " in text}
    assert {name: types for name, types in found.items() if types} == {}


def test_lazily_imported_field_type_is_found():
    source = "lazy from flow import Flow, Other\n@dataclass\nclass Runtime:\n    flow: Flow | None\n"
    assert lazy_field_types(source) == {"Flow"}
