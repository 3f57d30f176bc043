"""An error's code is for people and their programs. Celeriac's own decisions use its class or an attribute."""

import ast
import re
from pathlib import Path

import pytest

import celeriac

CODE = re.compile(r"[A-Z]+-[0-9]{3}")
#: Entries of a report, which is filtered and grouped by code. They are never raised.
REPORT_ENTRIES = {"advice", "finding", "rule"}


def is_error_code(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(attr="code", value=owner):
            return ast.unparse(owner) not in REPORT_ENTRIES
        case ast.Constant(value=str(text)):
            return CODE.fullmatch(text) is not None
        case ast.Tuple(elts=items) | ast.List(elts=items) | ast.Set(elts=items):
            return any(map(is_error_code, items))
    return False


def deciding_values(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.Compare():
            return [node.left, *node.comparators]
        case ast.Match(subject=value) | ast.MatchValue(value=value) | ast.Subscript(slice=value):
            return [value]
        case ast.Call(func=ast.Attribute(attr="startswith" | "endswith" | "get", value=value)):
            return [value, *node.args[:1]]
    return []


def branching_lines(source: str) -> list[int]:
    nodes = ast.walk(ast.parse(source))
    return sorted({value.lineno for node in nodes for value in deciding_values(node) if is_error_code(value)})


@pytest.mark.parametrize(
    "source",
    [
        "error.code != MISSING",
        "code in ('UP-021', 'UP-022')",
        "'UP-022' in str(error)",
        "error.code.startswith('UP-')",
        "STATUSES.get(error.code)",
        "STATUSES[error.code]",
        "match error:\n    case CommandError(code='UP-022'): ...",
    ],
)
def test_each_way_of_branching_is_detected(source: str) -> None:
    assert len(branching_lines(source)) == 1


@pytest.mark.slow
def test_no_module_branches_on_an_error_code() -> None:
    root = Path(celeriac.__file__).parent
    found = {
        str(path.relative_to(root)): lines
        for path in root.rglob("*.py")
        if re.search(rf"\.code\b|{CODE.pattern}", source := path.read_text())
        and (lines := branching_lines(source))
    }
    assert not found, "catch a subclass of the error, or read an attribute such as is_not_found"
