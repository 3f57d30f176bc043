"""Reading of task calls from JSON Lines, JSON and CSV. A file is refused as a whole if any record is unclear."""

from __future__ import annotations

import codecs
import csv
import io
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from itertools import islice
from pathlib import PurePath
from types import NoneType
from typing import Any, NamedTuple

from celeriac.cli.parameters import Parameter, TaskParameters
from celeriac.errors import CommandError
from celeriac.redaction import redacted
from celeriac.units import truncate

_FORMAT_BY_SUFFIX = {".csv": "csv", ".tsv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl"}
#: UTF-32's marks come first, because one of them starts with UTF-16's.
_ENCODING_BY_MARK = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}
_LINE_END = re.compile(r"\r\n?")
#: Concatenated files have byte-order marks between their records, and JSON text sequences have separators.
_BETWEEN_RECORDS = re.compile(r"[\s\ufeff\x1e]*")
_DELIMITERS = ",;\t|"
_DELIMITER_LINE = re.compile(r'"?sep=(.)"?\n')
#: How many rows are searched for the header.
_HEADER_ROWS_MAX = 20
_POSSIBLE_THOUSANDS = re.compile(r"\s*[+-]?[1-9][0-9]{0,2}\.[0-9]{3}\s*")
_SHOWN_CHARS = 60


class Record(NamedTuple):
    """The arguments of one call, and the line on which they start."""

    line: int
    args: list[Any]
    kwargs: dict[str, Any]


class _Row(NamedTuple):
    line: int
    cells: list[str]


@dataclass(frozen=True)
class CallFile:
    """A file of calls to one task.

    Attributes:
        name: The file's name, whose extension suggests its format.
        parameters: The task's parameters.
        note: Called with each assumption that the user should know of.
        first_position: The number of positional arguments that precede those of a record.
        target: The parameter that receives each whole record, if any.
        decimal: The decimal mark of CSV numbers, if the user has specified it.
        ignored: The columns or keys that are not sent.
    """

    name: str
    parameters: TaskParameters
    note: Callable[[str], None]
    first_position: int = 0
    target: str | None = None
    decimal: str | None = None
    ignored: Sequence[str] = ()

    def read(self, content: bytes, kind: str | None = None, encoding: str | None = None) -> list[Record]:
        """Return the records. `kind` is "csv", "jsonl" or "json", and is detected by default.

        Raises:
            CommandError: If the content cannot be decoded or parsed, or a value does not fit its parameter.
        """
        text = self._decode(content, encoding)
        kind = kind or _FORMAT_BY_SUFFIX.get(PurePath(self.name).suffix.lower())
        is_json = text.lstrip().startswith(("{", "[")) or self.name.lower().endswith(".json")
        if kind == "csv" or (kind is None and not is_json):
            records = list(self._read_csv(text))
        else:
            records = [self._json_record(line, value) for line, value in self._read_json(text, kind)]
        if not records:
            raise self._malformed("it has no calls", None, "write one JSON value or CSV row for each call")
        return records

    def _malformed(self, problem: str, line: int | None, fix: str) -> CommandError:
        at = self.name if line is None else f"{self.name}:{line}"
        return CommandError(
            "UP-025", f"the file cannot be read, so nothing was sent: {problem}", at=at, fix=fix
        )

    def _decode(self, content: bytes, encoding: str | None) -> str:
        marked = next((name for mark, name in _ENCODING_BY_MARK.items() if content.startswith(mark)), None)
        encoding = marked or encoding or "utf-8"
        fix = "save it as UTF-8 text, or name its encoding, as in --encoding cp1252 or --encoding utf-16-le"
        try:
            text = content.decode(encoding)
        except LookupError:
            raise self._malformed(f'there is no text encoding "{encoding}"', None, fix) from None
        except UnicodeError as error:
            line = content.count(b"\n", 0, getattr(error, "start", 0)) + 1
            raise self._malformed(f"it is not {encoding} text", line, fix) from None
        if "\0" in text:
            line = text.count("\n", 0, text.index("\0")) + 1
            raise self._malformed(f"it has a NUL character, so it is not {encoding} text", line, fix)
        # DOS programs end a file with Ctrl-Z.
        return _LINE_END.sub("\n", text.lstrip("\ufeff").removesuffix("\x1a"))

    def _read_json(self, text: str, kind: str | None) -> list[tuple[int, Any]]:
        values = list(self._scan_json(text, 0, _BETWEEN_RECORDS))
        if len(values) != 1 or not isinstance(items := values[0][1], list):
            return values
        is_on_one_line = "\n" not in text.strip()
        has_only_records = bool(items) and all(isinstance(item, dict | list) for item in items)
        if kind == "json" or (kind is None and self.name.lower().endswith(".json")):
            is_list_of_calls = True
        elif kind == "jsonl" and is_on_one_line and not (has_only_records and len(items) > 1):
            is_list_of_calls = False
        elif has_only_records and is_on_one_line:
            raise self._malformed(
                "its only line is an array, which could be one call's arguments or a list of calls",
                values[0][0],
                "for a list of calls, add --format json; for one call, write an object with the parameters' names",
            )
        else:
            is_list_of_calls = has_only_records
        if not is_list_of_calls:
            return values
        # The array is valid, so scanning it again only finds the lines of its items.
        return list(self._scan_json(text[: text.rindex("]")], text.index("[") + 1, re.compile(r"[\s,]*")))

    def _scan_json(self, text: str, start: int, gap: re.Pattern[str]) -> Iterator[tuple[int, Any]]:
        decoder = json.JSONDecoder(object_pairs_hook=_dict_without_duplicates, parse_float=Decimal)
        line, counted, position = 1, 0, start
        while True:
            end = position
            skipped = gap.match(text, position)
            position = skipped.end() if skipped else position
            if position == len(text):
                return
            line, counted = line + text.count("\n", counted, position), position
            fix = "write one JSON object or array on each line, without comments or commas between them"
            # "007" and "2025-01-31" would otherwise be read as several numbers.
            if end != start and text[end - 1] not in "}]" and "\n" not in text[end:position] and not start:
                raise self._malformed("there is more text after a JSON value", line, fix)
            try:
                value, position = decoder.raw_decode(text, position)
            except (ValueError, RecursionError) as error:
                raise self._malformed(f"invalid JSON: {error}", line, fix) from None
            yield line, value

    def _json_record(self, line: int, value: Any) -> Record:
        def convert(key: int | str, item: Any) -> Any:
            parameter = self.parameters.find(key)
            if isinstance(item, str):
                return self._parse(parameter, item, line)
            return _convert_number(parameter, item)

        if isinstance(value, dict):
            value = {name: item for name, item in value.items() if name not in self.ignored}
        if self.target is not None:
            return Record(line, [], {self.target: convert(self.target, value)})
        if isinstance(value, dict):
            return Record(line, [], {name: convert(name, item) for name, item in value.items()})
        items = value if isinstance(value, list) else [value]
        return Record(line, [convert(*pair) for pair in enumerate(items, self.first_position)], {})

    def _parse(self, parameter: Parameter, text: str, line: int, *, decimal_comma: bool = False) -> Any:
        try:
            return parameter.parse(text, decimal_comma=decimal_comma)
        except ValueError:
            hint = (
                "; if the comma is a decimal mark, add --decimal ,"
                if re.fullmatch(r"[-+\s]*\d+,\d+\s*", text) and not self.decimal
                else ""
            )
            raise wrong_value_error(parameter, text, f"{self.name}:{line}", hint) from None

    def _read_csv(self, text: str) -> Iterator[Record]:
        if not text.strip():
            return
        delimiters = _DELIMITERS
        if declared := _DELIMITER_LINE.match(text):
            delimiters, text = declared[1], text[declared.end() - 1 :]
        delimiter, header = self._find_header(text, delimiters)
        names = [self._column_name(cell) for cell in header.cells]
        if repeated := [name for name in names if name and names.count(name) > 1]:
            raise self._malformed(f'two columns are named "{repeated[0]}"', header.line, "remove one of them")
        is_spaced = len(names) > 1 and all(cell.startswith(" ") for cell in header.cells[1:])
        rows = []
        for row in self._split_rows(text, delimiter, skips_spaces=is_spaced):
            if row.line < header.line:
                self.note(f"line {row.line} is above the header, and is ignored")
            # Concatenated files repeat the header.
            elif [self._column_name(cell) for cell in row.cells] != names:
                self._require_one_cell_per_column(row, names)
                rows.append(row)
        columns = {
            name: self._convert_column(name, [(row.line, row.cells[index]) for row in rows], delimiter)
            for index, name in enumerate(names)
            if name and name not in self.ignored
        }
        for row in rows:
            values = {name: column[row.line] for name, column in columns.items() if row.line in column}
            yield Record(row.line, [], values if self.target is None else {self.target: values})

    def _split_rows(self, text: str, delimiter: str, *, skips_spaces: bool = False) -> Iterator[_Row]:
        csv.field_size_limit(max(csv.field_size_limit(), min(len(text), 2**31 - 1)))
        reader = csv.reader(
            io.StringIO(text), delimiter=delimiter, skipinitialspace=skips_spaces, strict=True
        )
        line = 1
        try:
            for cells in reader:
                if any(cell.strip() for cell in cells):
                    yield _Row(line, cells)
                line = reader.line_num + 1
        except csv.Error as error:
            raise self._malformed(
                f"invalid CSV: {error}", line, 'close each quote, and write "" for one'
            ) from None

    @property
    def _takes_any_column(self) -> bool:
        return self.target is not None or self.parameters.takes_any_name

    def _column_name(self, cell: str) -> str:
        """Return the parameter that a header cell names, ignoring case and separators, or else the cell."""
        text = cell.strip().removeprefix("\ufeff").strip('"')
        if self.target is not None or text in self.ignored or text in self.parameters.named:
            return text
        return next((name for name in self.parameters.named if _simplify(name) == _simplify(text)), text)

    def _find_header(self, text: str, delimiters: str) -> tuple[str, _Row]:
        """Return the delimiter and the row that name the most parameters."""
        candidates = []
        for delimiter in delimiters:
            try:
                # Without parameters to recognize it by, the header must be the first row.
                for row in islice(
                    self._split_rows(text, delimiter), 1 if self._takes_any_column else _HEADER_ROWS_MAX
                ):
                    candidates.append((delimiter, row))
            except CommandError:
                if delimiter == delimiters[-1] and not candidates:
                    raise

        def rank(candidate: tuple[str, _Row]) -> tuple[int, int, int]:
            row = candidate[1]
            known = {self._column_name(cell) for cell in row.cells} & self.parameters.named.keys()
            return len(known), -row.line, len(row.cells)

        if not candidates:
            raise self._malformed("it has no header", None, "name the task's parameters in the first row")
        delimiter, header = max(candidates, key=rank)
        for name in filter(None, map(self._column_name, header.cells)):
            is_name = self.target is not None or name.isidentifier()
            if not (name in (*self.parameters.named, *self.ignored) or (self._takes_any_column and is_name)):
                error = self._malformed(
                    f'the column "{_shown(name)}" is not a parameter of the task',
                    header.line,
                    "name the task's parameters in the first row, skip a column with --ignore NAME, "
                    "or pass each row as one argument with --as NAME",
                )
                error.known = tuple(self.parameters.named)
                raise error
        return delimiter, header

    def _require_one_cell_per_column(self, row: _Row, names: Sequence[str]) -> None:
        needed = max((index + 1 for index, name in enumerate(names) if name), default=0)
        if len(row.cells) < needed:
            problem = f"the row has {len(row.cells)} of the header's {needed} columns"
            raise self._malformed(problem, row.line, "complete the row, or remove it")
        for index, cell in enumerate(row.cells):
            if cell.strip() and not (index < len(names) and names[index]):
                problem = f'"{_shown(cell)}" is in column {index + 1}, which has no name'
                raise self._malformed(
                    problem, row.line, "quote values that contain the delimiter, or remove the column"
                )

    def _convert_column(self, name: str, cells: Sequence[tuple[int, str]], delimiter: str) -> dict[int, Any]:
        """Return a column's values by line. An empty cell has none if the parameter's default applies."""
        if self.target is not None:
            return dict(cells)
        parameter = self.parameters.find(name)
        if not parameter.types:
            parameter = self._infer_types(parameter, [text for _, text in cells if text.strip()])
        may_group_with_points = delimiter == ";" and not self.decimal and parameter.types & {float, Decimal}
        values: dict[int, Any] = {}
        for line, text in cells:
            if not text.strip() and parameter.has_default:
                continue
            if may_group_with_points and _POSSIBLE_THOUSANDS.fullmatch(text):
                problem = f'the point in "{text.strip()}" could be a decimal mark or a thousands separator'
                raise self._malformed(problem, line, "add --decimal . or remove the thousands separators")
            is_none = not text.strip() and NoneType in parameter.types
            values[line] = (
                None if is_none else self._parse(parameter, text, line, decimal_comma=self.decimal == ",")
            )
        return values

    def _infer_types(self, parameter: Parameter, texts: Sequence[str]) -> Parameter:
        """Give one type to all values of an unannotated parameter, so that "01234" and "12345" stay alike."""
        found: set[type] = set()
        for text in texts:
            try:
                found.add(type(json.loads(text.replace(",", ".") if self.decimal == "," else text)))
            except (ValueError, RecursionError):
                found.add(str)
        if found & {dict, list}:
            found = {dict, list}
        inferred = parameter._replace(
            types=frozenset({str} if str in found or not found else {*found, NoneType})
        )
        self.note(
            f"{parameter.name} has no type annotation, so each value is sent as {inferred.expectation or 'text'}"
        )
        return inferred


def wrong_value_error(parameter: Parameter, text: str, at: str, hint: str = "") -> CommandError:
    """Return the error for text that is not a value of the parameter's type."""
    return CommandError(
        "UP-026",
        f'{parameter.name} takes {parameter.expectation or "null"}, not "{_shown(text)}", so nothing was sent',
        at=at,
        fix=f"correct the value{hint}",
    )


def _convert_number(parameter: Parameter, value: Any) -> Any:
    """Give a JSON number its parameter's type, if that loses nothing. Numbers with a point arrive as `Decimal`."""
    if type(value) in (int, Decimal) and float not in parameter.types:
        if int in parameter.types and abs(float(Decimal(value))) < 2**63 and value == int(value):
            return int(value)
        if Decimal in parameter.types:
            return Decimal(value)
    return json.loads(json.dumps(value, default=float))


def _shown(text: str) -> str:
    return truncate(redacted(" ".join(text.split())), _SHOWN_CHARS)


def _simplify(name: str) -> str:
    return re.sub(r"[\s_-]+", "", name).casefold()


def _dict_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values = dict(pairs)
    if len(values) < len(pairs):
        names = [name for name, _ in pairs]
        raise ValueError(f'the key "{_shown(max(names, key=names.count))}" occurs twice')
    return values
