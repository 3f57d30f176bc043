"""Formats arguments for reading. They are text in JSON or Python syntax, and may be masked or cut off."""

import re
from collections.abc import Mapping, Sequence

from markupsafe import Markup

from celeriac.redaction import sanitize

_STRING = r"""'(?:\\.|[^'\\])*(?:'|\Z)|"(?:\\.|[^"\\])*(?:"|\Z)"""
_STRUCTURE = re.compile(rf"{_STRING}|[()\[\]{{}},]", re.DOTALL)
_ITEM = re.compile(rf"({_STRING}): (.*)", re.DOTALL)
_LITERAL = re.compile(rf"({_STRING}|\b(?:\d[\d.]*|None|True|False|null|true|false)\b)", re.DOTALL)
_LINE_CHARS, _MAX_DEPTH = 36, 6


def name_arguments(
    arguments: Mapping[str, str], parameters: Sequence[str], *, is_repr: bool
) -> list[tuple[str, str]]:
    """Return each argument with the name of its parameter, or else with its position.

    Args:
        arguments: The arguments by position or name or, with `is_repr`, the reprs under "args" and "kwargs".
        parameters: The names of the task's positional parameters.
        is_repr: Whether the arguments still have to be separated.
    """
    rows: list[tuple[str, str]] = []
    for name, text in arguments.items():
        # A credential is recognized by its key, so it must be hidden before the two are separated.
        items = _split(sanitize(text)) if is_repr else []
        pairs = [pair for item in items if (pair := _ITEM.fullmatch(item))]
        if items and name == "args":
            rows += ((str(position), item) for position, item in enumerate(items))
        elif items and len(pairs) == len(items):
            rows += ((pair[1][1:-1], pair[2]) for pair in pairs)
        else:
            rows.append((name, text))
    names = {str(position): name for position, name in enumerate(parameters)}
    return [(names.get(name, name), text) for name, text in rows]


def format_value(text: str) -> Markup:
    """Indent a long value, and colour its strings and numbers. The text must already be redacted."""
    parts = _LITERAL.split(_indent(text, 0))
    return Markup("").join(
        Markup('<span class="{}">{}</span>').format("good" if part[0] in "'\"" else "link", part)
        if index % 2 and not parts[index + 1].startswith(":")
        else part
        for index, part in enumerate(parts)
    )


def _indent(text: str, depth: int) -> str:
    key, value = (f"{pair[1]}: ", pair[2]) if (pair := _ITEM.fullmatch(text)) else ("", text)
    items = _split(value) if len(text) > _LINE_CHARS and depth < _MAX_DEPTH else []
    if not items:
        return text
    margin = "\n" + "  " * depth
    return (
        key
        + value[0]
        + ",".join(f"{margin}  {_indent(item, depth + 1)}" for item in items)
        + margin
        + value[-1]
    )


def _split(text: str) -> list[str]:
    """Return the items of a complete list, tuple or dict, and no items for any other text."""
    items, start, depth = [], 1, 0
    if not text.startswith(("(", "[", "{")):
        return []
    for token in _STRUCTURE.finditer(text):
        depth += (token[0] in "([{") - (token[0] in ")]}")
        if depth == 0 or (depth == 1 and token[0] == ","):
            items.append(text[start : token.start()].strip())
            start = token.end()
        if depth == 0:
            return list(filter(None, items)) if start == len(text) else []
    return []
