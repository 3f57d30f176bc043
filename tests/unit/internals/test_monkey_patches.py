"""ARCHITECTURE.md lists every place where Celeriac replaces code on an object of another library."""

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from subprocess import Popen

import pytest
from celery import Task

ROOT = Path(__file__).parents[3]
PACKAGE = ROOT / "src" / "celeriac"

#: A module, and the name that it assigns to.
Assignment = tuple[str, str]

#: Assigning to a method of these classes is a patch, whatever the value is.
METHODS = {name for kind in (Task, Popen) for name, _ in inspect.getmembers_static(kind, inspect.isfunction)}
#: These look like patches, but set a documented callback or an attribute of one of our own objects.
NOT_PATCHES = {
    ("internals/amqp.py", "_connection"),
    ("deadletters/recorder.py", "on_declared"),
    ("executors/startup.py", "enforces_soft_limit"),
    ("executors/stopping.py", "is_interrupting"),
    ("schedule/planned.py", "nowfun"),
    ("security/guard.py", "signature"),
    ("tasks/mapping.py", "wait"),
    ("worker/orphans.py", "release"),
    ("worker/request.py", "on_success"),
}


def assignments(tree: ast.Module) -> Iterator[tuple[str, ast.expr]]:
    """Yield the name and the value of each assignment to an attribute of an object other than `self`."""
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=targets, value=value):
                yield from ((name, value) for target in targets if (name := attribute_name(target)))
            case ast.Call(func=ast.Name("setattr"), args=[_, ast.Constant(str(name)), value]):
                yield name, value


def attribute_name(target: ast.expr) -> str | None:
    match target:
        case ast.Attribute(value=ast.Name("self")):
            return None
        case ast.Attribute(attr=name):
            return name
        case ast.Subscript(value=ast.Call(func=ast.Name("vars")), slice=ast.Constant(str(name))):
            return name
    return None


def is_function(value: ast.expr, functions: set[str]) -> bool:
    match value:
        case ast.Lambda() | ast.Call(func=ast.Name("partial" | "MethodType")):
            return True
        case ast.Name(name):
            return name in functions
    return False


def find_assignments(source: str) -> Iterator[tuple[str, bool]]:
    """Yield each attribute that a module assigns to, and whether the assignment replaces code."""
    tree = ast.parse(source)
    nodes = ast.walk(tree)
    functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    for name, value in assignments(tree):
        yield name, name == "__class__" or name in METHODS or is_function(value, functions)


@cache
def all_assignments() -> set[tuple[Assignment, bool]]:
    return {
        ((path.relative_to(PACKAGE).as_posix(), name), replaces_code)
        for path in PACKAGE.rglob("*.py")
        if "templates" not in path.parts
        for name, replaces_code in find_assignments(path.read_text("utf-8"))
    }


def listed_patches() -> set[Assignment]:
    section = (
        (ROOT / "ARCHITECTURE.md").read_text().partition("\n## Monkey-patches\n")[2].partition("\n## ")[0]
    )
    rows = re.findall(r"^\| `(\S+\.py)` \|([^|]+)\|", section, re.MULTILINE)
    return {(module, name) for module, replaced in rows for name in re.findall(r"`(\w+)`", replaced)}


@pytest.mark.parametrize(
    "source",
    [
        "def wait(): ...\nworker.wait_for_soft_shutdown = wait",
        "worker.stop = lambda: None",
        "step.sync = partial(guard, step.sync)",
        "task.on_replace = wrap(task.on_replace)",
        "vars(task)['apply'] = other",
        "setattr(task, 'retry', other)",
        "registry.__class__ = Ours",
    ],
)
def test_each_way_to_patch_is_recognized(source):
    assert [replaces_code for _, replaces_code in find_assignments(source)] == [True]


@pytest.mark.slow
def test_the_list_has_every_patch_and_none_that_is_gone():
    existing = {assignment for assignment, _ in all_assignments()}
    patches = {assignment for assignment, replaces_code in all_assignments() if replaces_code}

    assert patches - NOT_PATCHES - listed_patches() == set(), (
        "list them in ARCHITECTURE.md, or in NOT_PATCHES"
    )
    assert listed_patches() - existing == set()
