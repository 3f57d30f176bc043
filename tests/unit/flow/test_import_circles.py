"""No module of flow control imports itself through others. import-linter rules that out between packages."""

import ast
from graphlib import TopologicalSorter
from pathlib import Path

import celeriac

SOURCE = Path(celeriac.__file__).parent


def imported_names(path):
    """Yield what a module imports anywhere, including lazy imports and those for type checkers."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_flow_control_has_no_import_circle():
    imports = {}
    for path in (SOURCE / "flow").rglob("*.py"):
        module = ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts)
        imports[module.removesuffix(".__init__")] = set(imported_names(path))

    assert "celeriac.flow.control" in imports["celeriac.flow"]
    TopologicalSorter(imports).prepare()  # This raises an error that lists a circle.
