"""Fill the code blocks of docs/recipes from the files that CI runs. With --check, fail if one is not current.

The block after a marker gets a whole file, some of its definitions, or some of its tables:

    <!-- from: examples/recipes/django_site/shop/mail.py -->
    <!-- from: examples/recipes/django_site/shop/mail.py sign_up welcome -->
    <!-- from: examples/recipes/django_site/tests/test_mail.py MailTests.test_a_rollback_sends_no_mail -->
    <!-- from: examples/recipes/django_site/celeriac.toml limits.mail tasks."shop.mail.welcome" -->
"""

import ast
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PAGES = ROOT / "docs" / "recipes"
MARKER = "<!-- from:"
BLOCK = re.compile(
    rf"^(?P<opening>{MARKER} (?P<source>[^\n]+) -->\n+```\w*\n).*?^```$", re.MULTILINE | re.DOTALL
)
TABLE = re.compile(r"^\[(?P<name>.+?)\].*\n(?:(?!\[).*\n)*", re.MULTILINE)
TRAILING_COMMENTS = re.compile(r"(?:\n(?:#.*)?)+\Z")


def find_definitions(text: str) -> dict[str, str]:
    """Return the source of a module's functions, classes and variables by name, and of its methods as CLASS.NAME."""
    lines = text.splitlines()
    definitions = {}
    for name, node in name_nodes(ast.parse(text).body):
        first_line = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
        definitions[name] = textwrap.dedent("\n".join(lines[first_line - 1 : node.end_lineno]))
    return definitions


def name_nodes(body: list[ast.stmt], prefix: str = "") -> Iterator[tuple[str, ast.stmt]]:
    for node in body:
        match node:
            case ast.ClassDef(name=name):
                yield prefix + name, node
                yield from name_nodes(node.body, f"{prefix}{name}.")
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield prefix + name, node
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                yield prefix + name, node


def find_tables(text: str) -> dict[str, str]:
    """Return the source of a TOML file's tables, by their names without quotes."""
    return {unquote(table["name"]): TRAILING_COMMENTS.sub("", table[0]) for table in TABLE.finditer(text)}


def unquote(name: str) -> str:
    return name.replace('"', "")


def extract(path: Path, names: list[str]) -> str:
    """Return the named parts of a file, or the whole file if there are no names."""
    text = path.read_text()
    if not names:
        return text.rstrip("\n")
    if path.suffix == ".toml":
        parts = find_tables(text)
        separator = "\n\n"
    else:
        parts = find_definitions(text)
        separator = "\n\n\n"
    for name in names:
        if unquote(name) not in parts:
            raise SystemExit(f"{path} has no {name}. It has: {', '.join(parts)}")
    return separator.join(parts[unquote(name)] for name in names)


def fill_block(block: re.Match[str]) -> str:
    path, *names = block["source"].split()
    return f"{block['opening']}{extract(ROOT / path, names)}\n```"


def render_page(page: Path) -> str:
    """Return a page with its current code."""
    text = page.read_text()
    current, filled = BLOCK.subn(fill_block, text)
    if filled != text.count(MARKER):
        raise SystemExit(f"{page} has a marker that is not followed by a code block")
    return current


def main(arguments: list[str]) -> int:
    exit_code = 0
    for page in sorted(PAGES.glob("*.md")):
        current = render_page(page)
        if "--check" not in arguments:
            page.write_text(current)
        elif page.read_text() != current:
            print(f"{page} is not current: run `make docs`", file=sys.stderr)
            exit_code = 1
    return exit_code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
