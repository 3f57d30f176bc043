"""Circles of imports that import-linter does not see."""

import ast
from graphlib import TopologicalSorter
from pathlib import Path

import celeriac

SOURCE = Path(celeriac.__file__).parent


def parse_modules(folder):
    modules = {}
    for path in folder.rglob("*.py"):
        name = ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts)
        if "templates" not in path.parts:
            modules[name.removesuffix(".__init__")] = ast.parse(path.read_text())
    return modules


def imported_names(nodes):
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def with_parents(name):
    parts = name.split(".")
    return {".".join(parts[:length]) for length in range(1, len(parts) + 1)}


def loaded_at_once(modules):
    """Map each module to the modules and packages that it imports while it loads."""
    imports = {}
    for module, tree in modules.items():
        statements = [node for node in tree.body if not getattr(node, "is_lazy", False)]
        names = {package for name in imported_names(statements) for package in with_parents(name)}
        imports[module] = (names & modules.keys()) - with_parents(module)
    return imports


def reachable(imports, start):
    found, frontier = set(start), start
    while frontier := {name for module in frontier for name in imports[module]} - found:
        found |= frontier
    return found


def test_flow_control_has_no_import_circle():
    modules = parse_modules(SOURCE / "flow")
    imports = {module: set(imported_names(ast.walk(tree))) for module, tree in modules.items()}

    assert "celeriac.flow.control" in imports["celeriac.flow"]
    imports["celeriac.flow"].remove("celeriac.flow")
    TopologicalSorter(imports).prepare()  # This raises an error that lists a circle.


def test_packages_that_import_each_other_are_loaded_with_their_parent():
    imports = loaded_at_once(parse_modules(SOURCE))
    entangled = set()
    for package in {module.rpartition(".")[0] for module in imports} - {"", "celeriac"}:
        inside = {module for module in imports if package in with_parents(module)}
        if any(package in imports[module] for module in reachable(imports, inside) - inside):
            entangled.add(package)

    assert "celeriac.flow.blocked" in entangled
    late = {package for package in entangled if package not in imports[package.rpartition(".")[0]]}
    assert late == set(), "two threads that import these at once can fail; see CONTRIBUTING.md"
