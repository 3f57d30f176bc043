"""Parse CSV files in the formats that spreadsheets export. Errors report the line number and the cause."""

import csv
import io
import re
import unicodedata
from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple

Cell = str | float | None
Row = dict[str, Any]
#: The decimal separator.
Decimal = Literal[".", ","]

_SEPARATORS = (",", ";", "\t", "|")
#: How many lines to search for the header, which may follow titles or notes.
_TITLE_LINES = 20
_OTHER_WIDTH = re.compile("[\\u00a0\\u3000\\uff01-\\uffee]+")
#: Numbers with optional thousands separators. A leading zero rules those out, so "0,750" is never 750.
_NUMBERS: dict[Decimal, re.Pattern[str]] = {
    ".": re.compile(r"[+-]?((\d+|(?!0)\d{1,3}([,'\s]\d{3})+)(\.\d+)?|\.\d+)(e[+-]?\d+)?", re.IGNORECASE),
    ",": re.compile(r"[+-]?((\d+|(?!0)\d{1,3}([.'\s]\d{3})+)(,\d+)?|,\d+)(e[+-]?\d+)?", re.IGNORECASE),
}


class UnreadableTable(ValueError):
    """The file must be fixed, or read with an explicit encoding or decimal separator. Retrying does not help."""


class _Line(NamedTuple):
    number: int
    cells: dict[str, str]


def read_table(
    content: bytes,
    columns: Sequence[str],
    *,
    numbers: Sequence[str] = (),
    encoding: str | None = None,
    decimal: Decimal | None = None,
) -> list[dict[str, Cell]]:
    """Return the rows below the header, keyed by lowercase column name. Empty cells are None.

    Args:
        content: The file's bytes.
        columns: The required columns. The header is the first line that contains them all.
        numbers: The columns to parse as numbers.
        encoding: The encoding of a file that is not UTF-8.
        decimal: The decimal separator, for files in which it is ambiguous.

    Raises:
        UnreadableTable: If the file is malformed or ambiguous.
    """
    text = _decoded(content, encoding)
    lines, separator = _lines(text, columns)
    for name in columns:
        if lines and not any(line.cells[name] for line in lines):
            raise UnreadableTable(f"column {name} is empty in every row: check that the export is complete")
    for line in lines:
        line.cells.update({name: _with_leading_minus(line.cells[name]) for name in numbers})
    cells = [(line.number, line.cells[name]) for line in lines for name in numbers if line.cells[name]]
    sign = decimal or _decimal_of(cells, separator)
    return [
        {
            name: _value(line.number, cell, sign if name in numbers else None)
            for name, cell in line.cells.items()
        }
        for line in lines
    ]


def _decoded(content: bytes, encoding: str | None) -> str:
    try:
        return content.decode(encoding or "utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise UnreadableTable(
            f"line {line} is not {error.encoding}: save the file as UTF-8, or specify its encoding, such as cp1252"
        ) from error


def _lines(text: str, columns: Sequence[str]) -> tuple[list[_Line], str]:
    """Find the header, and return the lines below it and the cell separator."""
    rows = text.splitlines(keepends=True)
    for at, row in enumerate(rows[:_TITLE_LINES]):
        for separator in _SEPARATORS:
            names = [_normalized(name).lower() for name in next(csv.reader([row], delimiter=separator))]
            if set(columns) <= set(names):
                records = _records("".join(rows[at + 1 :]), separator, at + 1)
                return list(_named(names, records)), separator
    first = next((row.strip() for row in rows if row.strip()), "nothing")
    missing = [column for column in columns if column not in first.lower()]
    raise UnreadableTable(f"no column {', '.join(missing or columns)}; the file begins with: {first[:200]}")


def _normalized(cell: str) -> str:
    """Normalize Unicode text: compose accents, and convert full-width characters to their usual width."""
    # Not NFKC throughout, which would turn 10² into 102.
    text = _OTHER_WIDTH.sub(lambda match: unicodedata.normalize("NFKC", match[0]), cell)
    return unicodedata.normalize("NFC", text).strip()


def _records(text: str, separator: str, lines_above: int) -> Iterator[tuple[int, list[str]]]:
    """Yield the first line number and the cells of each record. An unclosed quote would swallow later rows."""
    lines = [*io.StringIO(text, newline="")]
    # With the extra line, a quote that is left open on the last line also spans several lines.
    reader = csv.reader([*lines, ""], delimiter=separator)
    while True:
        first = reader.line_num
        number = lines_above + first + 1
        try:
            cells = next(reader)
            if first == len(lines):
                return
            if reader.line_num > first + 1:
                # Strict parsing only here, because `"a" ,b` on one line is harmless.
                next(csv.reader(lines[first : reader.line_num], reader.dialect, strict=True))
        except csv.Error as error:
            raise UnreadableTable(f"line {number} opens a quote that is not closed: {error}") from error
        yield number, cells


def _named(names: list[str], records: Iterator[tuple[int, list[str]]]) -> Iterator[_Line]:
    for number, cells in records:
        values = [_normalized(cell) for cell in cells]
        if any(values[len(names) :]):
            raise UnreadableTable(
                f"line {number} has {len(values)} cells, the header {len(names)}: quote a cell with a separator in it"
            )
        if any(values):
            values += [""] * (len(names) - len(values))
            yield _Line(number, {name: value for name, value in zip(names, values, strict=False) if name})


def _with_leading_minus(cell: str) -> str:
    """Rewrite a typographic minus, and the accounting forms (15.50) and 15.50-, with an ordinary minus sign."""
    cell = cell.replace("\N{MINUS SIGN}", "-")
    match = re.fullmatch(r"\(([^()]+)\)|(.+)-", cell)
    return f"-{(match[1] or match[2]).strip()}" if match else cell


def _decimal_of(cells: list[tuple[int, str]], separator: str) -> Decimal:
    """Return the decimal separator that fits every number. In a comma-separated file, "1,000" is 1000."""
    possible: list[Decimal] = [".", ","]
    unclear = None
    for line, cell in cells:
        possible = [sign for sign in possible if _NUMBERS[sign].fullmatch(cell)]
        if not possible:
            raise UnreadableTable(f'line {line}: "{cell}" is not a number in the format of those above it')
        if len(possible) > 1 and unclear is None and _number(cell, ".") != _number(cell, ","):
            unclear = f'line {line}: "{cell}" is ambiguous: specify "." or "," as the decimal sign'
    if len(possible) > 1 and unclear and separator != ",":
        raise UnreadableTable(unclear)
    return possible[0]


def _value(line: int, cell: str, sign: Decimal | None) -> Cell:
    if not cell:
        return None
    if sign is None:
        return cell
    if not _NUMBERS[sign].fullmatch(cell):
        raise UnreadableTable(f'line {line}: "{cell}" is not a number with "{sign}" as its decimal sign')
    return _number(cell, sign)


def _number(cell: str, sign: Decimal) -> float:
    """Parse a number. Integers are returned as int, so that they are serialized without a fraction."""
    plain = re.sub(rf"[^\d{sign}e+-]", "", cell.lower()).replace(",", ".")
    return int(plain) if plain.lstrip("+-").isdecimal() else float(plain)
