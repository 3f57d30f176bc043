"""What the headers of messages say."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import celeriac
from celeriac.message import wire
from celeriac.message.attempt import crash_count


@pytest.mark.parametrize(
    ("headers", "deaths"),
    [
        ({}, 0),
        ({wire.DEATHS: [0, 0, 2]}, 2),
        ({wire.DEATHS: [0, 1, 2], "retries": 1}, 2),
        ({wire.DEATHS: [0, 0, 2], "retries": 1}, 0),
        ({wire.DEATHS: [0, 0, 2], wire.GENERATION: 1}, 0),
        ({wire.DEATHS: [0, 0, -1]}, 0),
        ({wire.DEATHS: "many"}, 0),
        ({wire.DEATHS: [0, 0, "2"]}, 0),
    ],
)
def test_deaths_count_for_the_run_that_went_back_to_wait(headers, deaths):
    assert crash_count(headers) == deaths


HEADERS = {
    name: value
    for name, value in vars(wire).items()
    if isinstance(value, str) and value.startswith(wire.PREFIXES)
}
#: A header's name as a whole word, except in a sentence for users such as "the celeriac-tags header".
SPELLED_OUT = re.compile(rf"(?<![\w-])({'|'.join(HEADERS.values())})(?![\w:-]| header)")


def named_headers(source: str) -> Iterator[str]:
    """Yield the constants and the strings with which a module names a header. Docstrings do not count."""
    if not any(word in source for word in ("wire", *wire.PREFIXES)):
        return
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    aliases = {"wire"} | {
        node.asname for node in nodes if isinstance(node, ast.alias) and node.name.endswith("wire")
    }
    for node in nodes:
        match node:
            case ast.ImportFrom(module=str(module)) if module.endswith("wire"):
                yield from (alias.name for alias in node.names if alias.name in HEADERS)
            case ast.Attribute(value=ast.Name(id=owner) | ast.Attribute(attr=owner), attr=name):
                if owner in aliases and name in HEADERS:
                    yield name
            case ast.Constant(value=str() | bytes()) if node not in docstrings:
                yield from SPELLED_OUT.findall(str(node.value))


@pytest.mark.parametrize(
    "source",
    [
        "from celeriac.message.wire import KEY as LIMIT_KEY",
        "headers.get(wire.KEY)",
        "celeriac.message.wire.KEY in headers",
        "from celeriac.message import wire as names\nheaders[names.KEY]",
        "headers['celeriac-key']",
        "b'x-celeriac-revoked' in envelope",
        """query = f"SELECT json_extract(text, '$.headers.x-celeriac-place') FROM {table}" """,
    ],
)
def test_each_way_of_naming_a_header_is_detected(source: str):
    assert len(list(named_headers(source))) == 1


def test_only_the_message_package_names_a_header():
    root = Path(celeriac.__file__).parent
    found = {
        str(path.relative_to(root)): names
        for path in root.rglob("*.py")
        if path.parent != Path(wire.__file__).parent and (names := list(named_headers(path.read_text())))
    }
    assert not found, "use an attribute of TaskMessage, or add a function to celeriac.message.wire"
