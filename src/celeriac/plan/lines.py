"""A TOML scanner that finds the line number of each key, which tomllib does not provide."""

import re
import tomllib
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from celeriac.plan.report import PlanPath
from celeriac.system.patterns import LazyPattern

# Possessive quantifiers and optional closing quotes prevent backtracking. An unclosed string matches to its end.
_TOKEN = LazyPattern(
    r'''
    (?P<string>
        """(?>(?:[^"\\]++|\\(?:.|\Z)|"(?!""))*)(?:"{3,5}|\Z)
      | \'\'\'(?>(?:[^']++|'(?!''))*)(?:'{3,5}|\Z)
      | "(?>(?:[^"\\\n]++|\\[^\n]|\\)*)"?
      | '[^'\n]*+'?
    )
  | (?P<comment>\#[^\n]*+)
  | (?P<newline>\n)
  | (?P<mark>[\[\]{}=,.])
  | (?P<word>[^\s"'\#\[\]{}=,.]++)
  ''',
    re.VERBOSE | re.DOTALL,
)


class _Token(NamedTuple):
    kind: str
    text: str
    line: int


class NestingDepth(NamedTuple):
    """The maximum bracket depth of a text, and the maximum number of dots in one key."""

    brackets: int
    dots: int


def measure_toml_nesting_depth(text: str) -> NestingDepth:
    """Measure the nesting depth of a text, which does not have to be valid TOML."""
    depth = deepest = dots = most_dots = 0
    for found in _TOKEN.finditer(text):
        match found[0]:
            case "[" | "{":
                depth += 1
                deepest = max(deepest, depth)
            case "]" | "}":
                depth -= 1
            case ".":
                dots += 1
                most_dots = max(most_dots, dots)
            case "\n" | "=" | ",":
                dots = 0
    return NestingDepth(deepest, most_dots)


def find_toml_key_line_numbers(text: str) -> dict[PlanPath, int]:
    """Return the 1-based line number of each table, key and list item in a TOML document.

    For invalid TOML, the result is incomplete, but no exception is raised.
    """
    return _TomlKeyLineScanner().scan_document(text)


class _OpenListOrInlineTable(msgspec.Struct):
    """An open list or inline table, and the current position within it."""

    path: PlanPath
    is_list: bool
    position: int = 0
    awaits_key: bool = True


class _TomlKeyLineScanner:
    """Iterates over tokens while tracking the key path of the current value."""

    def __init__(self) -> None:
        self._lines: dict[PlanPath, int] = {}
        self._table: PlanPath = ()
        self._counts: dict[PlanPath, int] = {}
        self._open: list[_OpenListOrInlineTable] = []

    def scan_document(self, text: str) -> dict[PlanPath, int]:
        tokens = _tokenize_toml(text)
        for token in tokens:
            if self._open:
                self._scan_list_or_inline_table_token(self._open[-1], token, tokens)
            elif token.text == "[":
                self._scan_table_header(token, tokens)
            elif token.kind != "newline":
                self._scan_key_value(self._table, token, tokens)
        return self._lines

    def _scan_table_header(self, opening: _Token, tokens: Iterator[_Token]) -> None:
        parts: list[str] = []
        brackets = 1
        for token in tokens:
            if token.kind == "newline":
                break
            if token.text == "[":
                brackets += 1
            elif token.kind in ("word", "string"):
                parts.append(_unquote_key(token.text))
        path: PlanPath = ()
        for part in parts:
            path = (*path, part)
            if path in self._counts and len(path) < len(parts):
                path = (*path, self._counts[path] - 1)
        if brackets > 1 and path:
            self._counts[path] = self._counts.get(path, 0) + 1
            path = (*path, self._counts[path] - 1)
        self._table = path
        self._record_key_line_number(path, opening.line)

    def _scan_key_value(self, table: PlanPath, first: _Token, tokens: Iterator[_Token]) -> None:
        parts = [_unquote_key(first.text)] if first.kind in ("word", "string") else []
        for token in tokens:
            if token.text == "=" or token.kind == "newline":
                break
            if token.kind in ("word", "string"):
                parts.append(_unquote_key(token.text))
        path = (*table, *parts)
        self._record_key_line_number(path, first.line)
        value = next(tokens, None)
        if value is not None and value.text in ("[", "{"):
            self._open.append(_OpenListOrInlineTable(path, is_list=value.text == "["))
        elif value is not None and not self._open and value.kind != "newline":
            for token in tokens:
                if token.kind == "newline":
                    break

    def _scan_list_or_inline_table_token(
        self, bracket: _OpenListOrInlineTable, token: _Token, tokens: Iterator[_Token]
    ) -> None:
        if token.text in ("]", "}"):
            self._open.pop()
        elif token.text == ",":
            bracket.position += 1
            bracket.awaits_key = True
        elif not bracket.is_list:
            if bracket.awaits_key and token.kind in ("word", "string"):
                bracket.awaits_key = False
                self._scan_key_value(bracket.path, token, tokens)
        elif token.kind != "newline":
            path = (*bracket.path, bracket.position)
            self._record_key_line_number(path, token.line)
            if token.text in ("[", "{"):
                self._open.append(_OpenListOrInlineTable(path, is_list=token.text == "["))

    def _record_key_line_number(self, path: PlanPath, line: int) -> None:
        for length in range(1, len(path) + 1):
            self._lines.setdefault(path[:length], line)


def _tokenize_toml(text: str) -> Iterator[_Token]:
    line = 1
    for found in _TOKEN.finditer(text):
        kind = found.lastgroup or ""
        if kind != "comment":
            yield _Token(kind, found[0], line)
        if kind in ("newline", "string"):
            line += found[0].count("\n")


def _unquote_key(token: str) -> str:
    if token[0] not in "\"'":
        return token
    if "\\" not in token or token[0] == "'":
        return token[1:-1]
    try:
        return str(tomllib.loads(f"key = {token}")["key"])
    except ValueError, RecursionError:
        return token
