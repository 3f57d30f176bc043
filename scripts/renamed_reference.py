"""Write docs/reference/renamed.md from the table of old names.

python scripts/renamed_reference.py            write the page
python scripts/renamed_reference.py --check    exit 1 if the page is not current
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from celeriac.compat.renamed import MODULES, NAMES

PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "renamed.md"

HEAD = """\
# Renamed Python names

These old names [keep working](../upgrading.md#compatibility-policy), and so does overriding a method under its old
name. Type checkers see only the current names. `make docs` generates this page from the source.
"""


def render_page() -> str:
    """Return the page as Markdown."""
    names = [
        (module, old, new.replace(":", "."))
        for module, renamed in sorted(NAMES.items())
        for old, new in sorted(renamed.items())
    ]
    lines = [
        HEAD,
        *_section("Modules", ("Old path", "Current path"), sorted(MODULES.items())),
        *_section(
            "Functions and classes",
            ("Module", "Old name", "Current name"),
            (row for row in names if "." not in row[1]),
        ),
        *_section(
            "Methods and attributes",
            ("Class", "Old name", "Current name"),
            ((*f"{module}.{old}".rsplit(".", 1), new) for module, old, new in names if "." in old),
        ),
    ]
    return "\n".join(lines)


def _section(title: str, columns: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> Iterator[str]:
    yield f"## {title}\n"
    yield f"| {' | '.join(columns)} |"
    yield "|---" * len(columns) + "|"
    for row in rows:
        yield f"| `{'` | `'.join(row)}` |"
    yield ""


def main(arguments: list[str]) -> int:
    if "--check" not in arguments:
        PAGE.write_text(render_page())
    elif PAGE.read_text() != render_page():
        print("docs/reference/renamed.md is not current: run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
