"""Finds out which arguments of a call differ between runs, and whether the others still identify its tasks.

In a group of `mail.s(user, time.time())`, every member differs in every run. Comparing the users and the times
separately shows whether it is still the same group.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from urllib.parse import parse_qs
from uuid import UUID

from celeriac.flow.identity import digest_of_arguments

_DIGEST_CHARS = 12
#: Replaces the digest of a column that has differed between two runs for the same children.
_UNSTABLE = 0
#: A wider table is not stored, because each checkpoint would write it.
_MAX_COLUMNS = 200
#: Smaller numbers are not times since the epoch.
_MIN_TIMESTAMP = 10**9
#: In a column's name, this separates a URL's argument from one of its query parameters. No `repr` contains it.
_PARAMETER = "\t"


class ArgumentTable:
    """A row for each task of a call, and a column for each argument, item of a dict and parameter of a URL.

    Methods take the digests that an earlier run has stored. There are none from an earlier release.

    Args:
        tasks: The name of each task, and its arguments by position or keyword.
    """

    def __init__(self, tasks: Sequence[tuple[str, dict[object, object]]]) -> None:
        self._rows = [dict(_cells(name, arguments)) for name, arguments in tasks]
        split_rows = list(map(_split_urls, self._rows))
        if len({column for row in split_rows for column in row}) <= _MAX_COLUMNS:
            self._rows = split_rows
        self._columns: dict[str, list[object]] = defaultdict(list)
        for row in self._rows:
            for column, value in row.items():
                self._columns[column].append(value)
        self._digests: dict[str, int] = {}
        if len(self._columns) <= _MAX_COLUMNS:
            self._digests = {
                name: short_digest([name, self._columns[name]]) for name in sorted(self._columns)
            }

    def digests(self, stored: Sequence[int]) -> tuple[int, ...]:
        """Return the digests to store, with a mark for each column that has ever differed."""
        marks = dict.fromkeys(self._changed_columns(stored), _UNSTABLE)
        return tuple((self._digests | marks).values())

    def has_only_new_stamps(self, stored: Sequence[int]) -> bool:
        """Return whether only times, UUIDs and parameters of URLs differ, which have also differed in an earlier run.

        Any other value, such as the rest of a URL, could name the server of a fallback.
        """
        changed = self._changed_columns(stored)
        if not changed or self.digests(stored) != tuple(stored):
            return False
        plain = [column for column in changed if _PARAMETER not in column]
        are_stamps = all(_is_stamp(value) for column in plain for value in self._columns[column])
        return are_stamps and self._has_distinct_rows_without(changed)

    def could_hide_moves(self, stored: Sequence[int]) -> bool:
        """Return whether an item could be at another position, unnoticed because a value beside it has changed too."""
        changed = self._changed_columns(stored)
        has_several_changes = any(_count_values(changed.intersection(row)) > 1 for row in self._rows)
        return has_several_changes and not self._has_distinct_rows_without(changed)

    def _changed_columns(self, stored: Sequence[int]) -> set[str]:
        if not stored:
            return set()
        return {column for column, digest in self._digests.items() if digest not in stored}

    def _has_distinct_rows_without(self, changed: set[str]) -> bool:
        remainders = [
            digest_of_arguments(row | dict.fromkeys(hidden))
            for row in self._rows
            if (hidden := sorted(changed.intersection(row)))
        ]
        return len(set(remainders)) == len(remainders)


def short_digest(value: object) -> int:
    """Return a digest that is small enough to be stored for each member of a group."""
    return int(digest_of_arguments(value)[:_DIGEST_CHARS], 16)


def _cells(column: str, value: object) -> Iterator[tuple[str, object]]:
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from _cells(f"{column}[{key!r}]", item)
    else:
        yield column, value


def _split_urls(row: dict[str, object]) -> dict[str, object]:
    """Separate the parameters of each URL, so that a new signature cannot hide another server or another file."""
    cells = dict(row)
    for column, value in row.items():
        if not isinstance(value, str) or "?" not in value or " " in value:
            continue
        url, _, fragment = value.partition("#")
        address, _, query = url.partition("?")
        if "=" in query:
            cells[column] = [address, fragment]
            for name, values in parse_qs(query, keep_blank_values=True).items():
                cells[f"{column}{_PARAMETER}{name!r}"] = values
    return cells


def _count_values(columns: set[str]) -> int:
    """Count the parameters of one URL as one value, because a signature usually consists of several."""
    plain = {column for column in columns if _PARAMETER not in column}
    queries = {column.partition(_PARAMETER)[0] for column in columns - plain}
    return len(plain) + len(queries)


def _is_stamp(value: object) -> bool:
    if isinstance(value, int | float):
        return value >= _MIN_TIMESTAMP
    if isinstance(value, str):
        for parse in (datetime.fromisoformat, UUID):
            with suppress(ValueError):
                parse(value)
                return True
    return isinstance(value, datetime | UUID)
