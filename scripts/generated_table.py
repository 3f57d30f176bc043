"""Keeps a generated table current in a page that is otherwise written by hand."""

import sys
from collections.abc import Iterable
from pathlib import Path

_END = "\n<!-- end of the generated table -->"


def update_table(
    page: Path, source: str, columns: tuple[str, ...], rows: Iterable[tuple[str, ...]], arguments: list[str]
) -> int:
    """Write the table that is generated from a source file, or only compare it if `arguments` has --check.

    Returns:
        The script's exit code.
    """
    start = f"<!-- generated from {source} -->\n\n"
    table = "".join(f"| {' | '.join(row)} |\n" for row in (columns, ("---",) * len(columns), *rows))
    text = page.read_text()
    current = text[: text.index(start)] + start + table + text[text.index(_END) :]
    if "--check" not in arguments:
        page.write_text(current)
    elif text != current:
        print(f"{page} is not current: run `make docs`", file=sys.stderr)
        return 1
    return 0
