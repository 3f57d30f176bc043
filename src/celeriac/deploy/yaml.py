"""A YAML writer for lists and dicts whose values can have comments."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

import msgspec


class CommentedValue(msgspec.Struct, frozen=True):
    """A value with a comment. The comment follows a scalar on the same line, and precedes a block."""

    value: Any
    text: str


class AnchoredMapping(msgspec.Struct, frozen=True):
    """A mapping that is written once with an anchor, and as an alias wherever it appears again."""

    name: str
    value: dict[str, Any]


#: Characters that must be escaped: control characters, surrogates and Unicode line separators.
_UNPRINTABLE = re.compile(
    "[^\n\t\x20-\x7e\xa0-\u2027\u202a-\ud7ff\ue000-\ufefe\uff00-\ufffd\U00010000-\U0010ffff]"
)
#: Multi-line text that fits a literal block. Its first non-empty line must not be indented.
_LITERAL = re.compile(r"\n*[^ \t\n].*\n.*", re.DOTALL)
#: Text that needs no quotes, even inside a flow sequence.
_BARE = re.compile(r"-{0,2}[^\s\-?:,\[\]{}#&*!|>'\"%@`][^?,\[\]{}]*")
#: Sequences that would end an unquoted string early.
_ENDS_PLAIN_SCALAR = re.compile(r":\s|\s#|[:\s]\Z")
#: Text that YAML 1.1 or 1.2 would read as a boolean, null, number or date. See yaml.org/type.
_NON_STRING = re.compile(
    r"""y|n|yes|no|on|off|true|false|null|~|=|<<
    |[-+]?\.?[0-9][0-9_]*(\.[0-9_]*)?(e[-+]?[0-9]+)?
    |[-+]?0[box][0-9a-f_]+
    |[-+]?[0-9][0-9_]*(:[0-5]?[0-9])+(\.[0-9_]*)?
    |[-+]?\.(inf|nan)
    |[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}([t\s].*)?""",
    re.VERBOSE | re.IGNORECASE,
)


def dump(document: dict[str, Any] | list[Any], head: str = "") -> str:
    """Serialize one document so that YAML 1.1 and 1.2 read it the same way. `head` becomes a comment above it."""
    return dump_all([document], head)


def dump_all(documents: Sequence[dict[str, Any] | list[Any]], head: str = "") -> str:
    """Serialize several documents into one YAML stream."""
    comment = "".join(f"# {line}".rstrip() + "\n" for line in head.splitlines())
    return comment + "---\n".join(
        "\n".join(_YamlWriter().serialize_document(document)) + "\n" for document in documents
    )


def strip_comments_and_anchors(value: Any) -> Any:
    """Return a value with all `CommentedValue` and `AnchoredMapping` wrappers removed."""
    if isinstance(value, CommentedValue | AnchoredMapping):
        return strip_comments_and_anchors(value.value)
    if isinstance(value, dict):
        return {key: strip_comments_and_anchors(item) for key, item in value.items()}
    return [strip_comments_and_anchors(item) for item in value] if isinstance(value, list | tuple) else value


class _YamlWriter:
    """Serializes one document. Lists of mappings use block style, and lists of scalars use flow style."""

    def __init__(self) -> None:
        self._written_anchors: set[str] = set()

    def serialize_document(self, value: dict[str, Any] | list[Any]) -> list[str]:
        if _needs_block_style(value):
            return self._serialize_block_style(value, 2 if isinstance(value, list) else 0)
        return [_format_value_inline(value)]

    def _serialize_block_style(self, value: Any, indent: int) -> list[str]:
        lines: list[str] = []
        if isinstance(value, dict):
            for key, item in value.items():
                lines += self._serialize_key_or_list_item(f"{_format_value_inline(key)}:", item, indent)
            return lines
        for item in value:
            unwrapped = item.value if isinstance(item, CommentedValue) else item
            if isinstance(unwrapped, AnchoredMapping) or not _needs_block_style(unwrapped):
                lines += self._serialize_key_or_list_item("-", item, indent)
                continue
            if isinstance(item, CommentedValue):
                lines.append(_format_comment(item.text, indent))
            first, *others = self._serialize_block_style(unwrapped, indent + 2)
            lines += [f"{first[:indent]}- {first[indent + 2 :]}", *others]
        return lines

    def _serialize_key_or_list_item(self, lead: str, value: Any, indent: int) -> list[str]:
        """Return the lines for a value that follows `lead`, which is a key or a list dash."""
        comment = value.text if isinstance(value, CommentedValue) else ""
        unwrapped = value.value if isinstance(value, CommentedValue) else value
        padding = " " * indent
        if isinstance(unwrapped, AnchoredMapping):
            name, unwrapped = unwrapped.name, unwrapped.value
            if name in self._written_anchors:
                lines = [f"{padding}{lead} *{name}"]
                return [_format_comment(comment, indent), *lines] if comment else lines
            self._written_anchors.add(name)
            lead = f"{lead} &{name}"
        if _needs_block_style(unwrapped):
            lines = [f"{padding}{lead}", *self._serialize_block_style(unwrapped, indent + 2)]
        elif isinstance(unwrapped, str) and _fits_literal_block(unwrapped):
            chomp = "-" if not unwrapped.endswith("\n") else "+" if unwrapped.endswith("\n\n") else ""
            text = unwrapped.removesuffix("\n").split("\n")
            lines = [f"{padding}{lead} |{chomp}", *(f"{padding}  {line}" if line else "" for line in text)]
        else:
            lines = [f"{padding}{lead} {_format_value_inline(unwrapped)}".rstrip(" ")]
            if comment and not isinstance(unwrapped, dict):
                return [f"{lines[0]} {_format_comment(comment)}"]
        return [_format_comment(comment, indent), *lines] if comment else lines


def _needs_block_style(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return any(isinstance(strip_comments_and_anchors(item), dict | list | tuple) for item in value)
    return isinstance(value, dict) and bool(value)


def _format_comment(text: str, indent: int = 0) -> str:
    # The text may come from the plan. A line break in it would end the comment.
    return f"{' ' * indent}# {' '.join(text.split())}"


def _format_value_inline(value: Any) -> str:
    match value:
        case None:
            return "null"
        case bool():
            return "true" if value else "false"
        case str():
            return value if _is_safe_unquoted(value) else _double_quote_string(value)
        case dict():
            return "{}"
        case list() | tuple():
            return f"[{', '.join(_format_value_inline(strip_comments_and_anchors(item)) for item in value)}]"
    return str(value)


def _fits_literal_block(text: str) -> bool:
    return bool(_LITERAL.fullmatch(text)) and not _UNPRINTABLE.search(text)


def _is_safe_unquoted(text: str) -> bool:
    return (
        text.isprintable()
        and bool(_BARE.fullmatch(text))
        and not _ENDS_PLAIN_SCALAR.search(text)
        and not _NON_STRING.fullmatch(text)
    )


def _double_quote_string(text: str) -> str:
    quoted = json.dumps(text, ensure_ascii=False)
    return _UNPRINTABLE.sub(lambda found: f"\\u{ord(found[0]):04x}", quoted)
