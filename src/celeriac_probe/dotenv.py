"""A parser for `.env` files that tolerates the encodings and line endings of common editors.

`python -m celeriac_probe.dotenv FILE` prints the variables as shell `export` statements, which a project's Makefile
evaluates before every command. The module is in this package because it must start as quickly as a probe.
"""

from __future__ import annotations

import codecs
import os
import re
import sys
import unicodedata
from collections.abc import Mapping
from pathlib import Path
from shlex import quote
from typing import NoReturn

#: Byte-order marks. UTF-32 is tested first, because its mark begins with that of UTF-16.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
#: Zero-width joiners, which are unprintable but legitimate in emoji and in some scripts.
_JOINERS = "\u200c\u200d"
#: The unprintable characters that a value may contain: newlines, tabs and fixed-width spaces.
_UNPRINTABLE_ALLOWED_IN_VALUES = "\n\t\u00a0\u202f\u3000"
_CHARACTER_NAMES = {
    "\r": "carriage return",
    "\n": "line break",
    "\t": "tab",
    "\0": "NUL",
    "\ufeff": "byte-order mark",
}
_TYPOGRAPHIC_QUOTES = "“”„‘’‚«»"

_ASSIGNMENT = re.compile(
    r"""[^\S\n]*(?:export[^\S\n]+)?(?P<name>[A-Za-z_][A-Za-z0-9_]*)[^\S\n]*=[^\S\n]*
    (?:'(?P<single>[^']*)'|"(?P<double>(?:[^"\\]|\\.)*)"|(?!['"]|(?<=\s)\#)(?P<plain>[^\n]*?))
    (?:[^\S\n]+\#[^\n]*)?[^\S\n]*(?:\n|\Z)""",
    re.VERBOSE | re.DOTALL,
)
_BLANK_OR_COMMENT = re.compile(r"[^\S\n]*(?:#[^\n]*)?(?:\n|\Z)")
_REFERENCE = re.compile(
    r'\\(?P<escaped>[\\"$`])|\$\{(?P<braced>\w+)(?::-(?P<default>[^}]*))?\}|\$(?P<bare>[A-Za-z_]\w*)'
)


def decode_file_bytes(raw: bytes) -> str:
    """Decode a file and normalize its line endings.

    The encoding is UTF-8, unless the first bytes indicate UTF-16 or UTF-32.

    Raises:
        UnicodeDecodeError: If the bytes are not valid in that encoding.
    """
    encoding = next((name for mark, name in _BYTE_ORDER_MARKS if raw.startswith(mark)), None)
    if encoding is None and b"\0" in raw[:2]:
        encoding = "utf-16-be" if raw[:1] == b"\0" else "utf-16-le"
    return raw.decode(encoding or "utf-8").replace("\r\n", "\n").replace("\r", "\n")


def find_unprintable_character(text: str, allowed: str = "") -> str | None:
    """Return the name of the first unprintable character, such as "carriage return", or None if there is none."""
    if text.isprintable():
        return None
    found = next(
        (char for char in text if not (char.isprintable() or char in allowed or char in _JOINERS)), None
    )
    if found is None:
        return None
    return (
        _CHARACTER_NAMES.get(found)
        or unicodedata.name(found, "").lower()
        or f"control character U+{ord(found):04X}"
    )


def read(path: Path, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of a `.env` file, as a shell would set them.

    `$NAME` and `${NAME:-default}` refer to earlier lines, or else to `environ`.

    Raises:
        PlanError: PLAN-026 if the file cannot be read, or PLAN-027 if a line is not an assignment.
    """
    try:
        text = decode_file_bytes(path.read_bytes())
    except OSError as error:
        _raise_unreadable_file(path, None, error.strerror or str(error))
    except UnicodeDecodeError as error:
        _raise_unreadable_file(path, error.object.count(b"\n", 0, error.start) + 1, "it is not UTF-8 text")
    found: dict[str, str] = {}
    at = 0
    while at < len(text):
        line = text.count("\n", 0, at) + 1
        if blank := _BLANK_OR_COMMENT.match(text, at):
            at = blank.end()
            continue
        assignment = _ASSIGNMENT.match(text, at)
        if assignment is None:
            _raise_invalid_line(path, line, _invalid_line_reason(text[at:].partition("\n")[0]))
        value = _expand_variables_in_value(assignment, {**environ, **found})
        if char := find_unprintable_character(value, _UNPRINTABLE_ALLOWED_IN_VALUES):
            _raise_invalid_line(path, line, f"the value of {assignment['name']} holds a {char}")
        if value[:1] in _TYPOGRAPHIC_QUOTES and value:
            _raise_invalid_line(path, line, f"the value of {assignment['name']} is in typographic quotes")
        found[assignment["name"]] = value
        at = assignment.end()
    return found


def _expand_variables_in_value(assignment: re.Match[str], known: Mapping[str, str]) -> str:
    if assignment["single"] is not None:
        return assignment["single"]
    is_quoted = assignment["double"] is not None

    def resolve_variable_reference(reference: re.Match[str]) -> str:
        if reference["escaped"]:
            return reference["escaped"] if is_quoted else reference[0]
        if reference["braced"]:
            return known.get(reference["braced"]) or reference["default"] or ""
        # A password may contain a dollar sign, so a reference to an unknown variable is left unchanged.
        return known.get(reference["bare"], reference[0])

    return _REFERENCE.sub(
        resolve_variable_reference, assignment["double"] if is_quoted else assignment["plain"]
    )


def _invalid_line_reason(line: str) -> str:
    name, equals, value = line.partition("=")
    if not equals:
        return "it has no ="
    if value.strip()[:1] in ("'", '"'):
        return "its quotes are not closed, or something follows them"
    return f'"{name.strip()[:60]}" is not a valid variable name'


def _raise_invalid_line(path: Path, line: int, reason: str) -> NoReturn:
    from celeriac.errors import PlanError  # noqa: PLC0415 - takes longer than all the rest

    raise PlanError(
        "PLAN-027",
        f"a line sets no variable: {reason}.",
        at=f"{path}:{line}",
        fix="write NAME=value, a value with spaces or # in 'single quotes'",
    )


def _raise_unreadable_file(path: Path, line: int | None, reason: str) -> NoReturn:
    from celeriac.errors import PlanError  # noqa: PLC0415

    raise PlanError(
        "PLAN-026",
        f"the variables cannot be read: {reason}.",
        at=f"{path}:{line}" if line else str(path),
        fix="save the file as UTF-8, readable for this user",
    )


def main() -> int:
    """Print the file named on the command line as `export` statements. Return 1 if it cannot be read."""
    try:
        found = read(Path(sys.argv[1]), os.environ)
    except Exception as error:
        if not hasattr(error, "fix"):
            raise
        print(error, file=sys.stderr)  # noqa: T201
        return 1
    lines = [f"export {name}={quote(value)}\n" for name, value in found.items()]
    sys.stdout.buffer.write("".join(lines).encode(errors="surrogateescape"))
    return 0


if __name__ == "__main__":
    sys.exit(main())
