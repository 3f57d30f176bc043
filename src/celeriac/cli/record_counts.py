"""Counts a file's records without keeping them, so that an oversized file is refused before it fills the memory.

Counting stops at malformed text, which the parser then reports with its line.
"""

import csv
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

LINE = re.compile(r".*\n|.+")
_VALUE_START = re.compile(r"[^\s,\ufeff\x1e]")


def has_more_rows(text: str, delimiter: str, limit: int) -> bool:
    """Return whether CSV has more than `limit` rows that are not empty."""
    if text.count("\n") < limit:
        return False
    rows = csv.reader((line[0] for line in LINE.finditer(text)), delimiter=delimiter, skipinitialspace=True)
    return _has_more((cells for cells in rows if "".join(cells).strip()), limit)


def has_more_values(text: str, limit: int) -> bool:
    """Return whether text has more than `limit` JSON values, or starts with an array of so many."""
    first = _VALUE_START.search(text)
    if first is None:
        return False
    if first[0] == "[" and _has_more(_find_value_ends(text, first.end()), limit):
        return True
    return _has_more(_find_value_ends(text, 0), limit)


def _find_value_ends(text: str, position: int) -> Iterator[int]:
    decode = json.JSONDecoder().raw_decode
    while start := _VALUE_START.search(text, position):
        _, position = decode(text, start.start())
        yield position


def _has_more(records: Iterator[object], limit: int) -> bool:
    with suppress(ValueError, RecursionError, csv.Error):
        return next(islice(records, limit, None), None) is not None
    return False
