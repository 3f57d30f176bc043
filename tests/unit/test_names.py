"""Names that one Python version reads otherwise than the others."""

import ast
from pathlib import Path

import pytest

SOURCES = Path(__file__).parents[2] / "src"


def hidden_names(source: str) -> list[str]:
    """Give the functions, classes and imports of a module that a comprehension's own name hides.

    Python 3.12.0 to 3.12.2 take such a name for the comprehension's in the rest of the function too: UnboundLocalError.
    """
    tree = ast.parse(source)
    defined = set()
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            defined.add(node.name)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            defined.update((alias.asname or alias.name).partition(".")[0] for alias in node.names)
    targets = [node.target for node in ast.walk(tree) if isinstance(node, ast.comprehension)]
    names = [each for target in targets for each in ast.walk(target) if isinstance(each, ast.Name)]
    return [f"{each.id}, line {each.lineno}" for each in names if each.id in defined]


@pytest.mark.slow
def test_no_comprehension_hides_a_function_of_its_module():
    hidden = {
        str(path.relative_to(SOURCES)): found
        for path in SOURCES.rglob("*.py")
        if (found := hidden_names(path.read_text()))
    }
    assert hidden == {}


@pytest.mark.parametrize("way", ["[price for price in all]", "{a: price for a, price in all}"])
def test_a_hidden_function_is_found(way):
    assert hidden_names(f"def price(): ...\ndef total(all):\n    return {way}\n") == ["price, line 3"]
