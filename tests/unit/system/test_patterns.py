"""A lazy pattern behaves like a compiled one, and every pattern that is declared lazily is valid."""

import re
from importlib import import_module
from pathlib import Path

import pytest

import celeriac
from celeriac.system.patterns import LazyPattern

PACKAGE = Path(celeriac.__file__).parent


def test_a_pattern_is_compiled_on_first_use() -> None:
    pattern = LazyPattern("(")
    with pytest.raises(re.error):
        pattern.match("")


def test_a_pattern_applies_its_flags_in_every_method() -> None:
    pattern = LazyPattern("a+", re.IGNORECASE)
    assert pattern.match("Ab")
    assert not pattern.match("bA")
    assert pattern.fullmatch("Aa")
    assert not pattern.fullmatch("Ab")
    assert pattern.search("bA")
    assert pattern.findall("Aba") == ["A", "a"]
    assert [match.start() for match in pattern.finditer("Aba")] == [0, 2]
    assert pattern.sub("-", "Aba") == "-b-"


def test_every_lazy_pattern_of_the_package_compiles() -> None:
    paths = [path for path in PACKAGE.rglob("*.py") if "= LazyPattern(" in path.read_text("utf-8")]
    assert paths
    for path in paths:
        module = import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
        for value in vars(module).values():
            if isinstance(value, LazyPattern):
                assert value.compiled.pattern == value.pattern
