"""Finds the files and packages that a project's app imports, by reading its source files instead of running them."""

import ast
import sys
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

#: The modules of a Django app that Django and Celery import without an import statement.
_DISCOVERED = ("apps", "models", "admin", "tasks")
#: The Django settings whose strings are import paths.
_SETTINGS_WITH_PATHS = ("_APPS", "MIDDLEWARE")


class Imports(NamedTuple):
    """The top-level names of the third-party modules that an app imports, and the syntax trees of its own files."""

    packages: set[str]
    files: dict[Path, ast.AST]


def follow_imports(folder: Path, entry_modules: Iterable[str]) -> Imports:
    """Return what these modules import, directly or not.

    The search also follows strings that name one of the project's modules, as Django's settings do. It skips imports
    that are optional or only for type checking.
    """
    roots = (folder, folder / "src")
    packages: set[str] = set()
    seen: dict[Path, ast.AST] = {}
    names = [(module, True) for module in entry_modules]
    while names:
        name, is_import = names.pop()
        parts = name.split(".")
        if not all(part.isidentifier() and len(part) < 200 for part in parts):
            continue
        files = list(_source_files(roots, parts))
        is_local = files or any(
            (root / parts[0]).is_dir() and any((root / parts[0]).rglob("*.py")) for root in roots
        )
        if is_import and not is_local and parts[0] not in sys.stdlib_module_names:
            packages.add(parts[0])
        for file, package in files:
            if file not in seen:
                seen[file] = _parse(file)
                names += _referenced_modules(seen[file], package)
    return Imports(packages, seen)


def _source_files(roots: Iterable[Path], parts: list[str]) -> Iterator[tuple[Path, list[str]]]:
    """Yield the project's files that importing a dotted name runs, each with the name of its package."""
    for root in roots:
        for end in range(1, len(parts) + 1):
            path = root.joinpath(*parts[:end])
            for file, package in (
                (path / "__init__.py", parts[:end]),
                (path.with_suffix(".py"), parts[: end - 1]),
            ):
                if file.is_file():
                    yield file, package


def _parse(file: Path) -> ast.AST:
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(file.read_bytes())
    except OSError, SyntaxError, ValueError:
        return ast.Module(body=[], type_ignores=[])


def _referenced_modules(tree: ast.AST, package: list[str]) -> Iterator[tuple[str, bool]]:
    """Yield each dotted name that the code refers to, and whether it is certain to be a module."""
    nodes = [tree]
    while nodes:
        node = nodes.pop()
        match node:
            case ast.Import(names=aliases):
                yield from ((alias.name, True) for alias in aliases)
            case ast.ImportFrom(module=module, names=aliases, level=level):
                parents = package[: len(package) - level + 1] if level else []
                base = ".".join([*parents, *filter(None, [module])])
                yield base, True
                yield from ((f"{base}.{alias.name}", False) for alias in aliases)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AugAssign(target=ast.Name(id=name)) if (
                name.endswith(_SETTINGS_WITH_PATHS)
            ):
                for text in _strings(node.value):
                    yield text, True
                    app = text.partition(".apps.")[0]
                    yield from ((f"{app}.{module}", False) for module in _DISCOVERED)
            case ast.Constant(value=str(text)) if "." in text and not text.endswith(".py"):
                yield text.partition(":")[0], False
            case ast.If(test=test) if "TYPE_CHECKING" in ast.unparse(test):
                nodes += node.orelse
            case ast.Try(handlers=handlers) if any(_mentions_import_error(item.type) for item in handlers):
                pass
            case ast.With(items=items) if any(_mentions_import_error(item.context_expr) for item in items):
                pass
            case _:
                nodes += ast.iter_child_nodes(node)


def _strings(node: ast.AST) -> Iterator[str]:
    for child in ast.walk(node):
        if isinstance(child, ast.Constant) and isinstance(child.value, str):
            yield child.value


def _mentions_import_error(node: ast.AST | None) -> bool:
    return node is not None and any(
        name in ast.unparse(node) for name in ("ImportError", "ModuleNotFoundError")
    )
