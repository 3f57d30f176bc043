"""The structs behind the plan's tables, and the annotations that constrain their fields.

Structs are frozen. Durations are timedeltas and sizes are bytes. Constructors do not validate: `celeriac.plan.check`
validates plans from files and from Python in the same way.

The docstrings are the source of the plan reference and the JSON Schema. A `name: text` line describes a field.
"""

from datetime import timedelta
from typing import Annotated, NamedTuple

import msgspec


class RangeConstraint(NamedTuple):
    """The minimum and maximum value of a field, in seconds for durations and bytes for sizes."""

    low: float
    high: float | None = None


class NoneKeyword(NamedTuple):
    """The string that represents None in a plan file, because TOML has no null."""

    word: str


# Marks without fields must not be tuples, which are all equal.
class ByteSizeMarker(msgspec.Struct, frozen=True):
    """Marks an integer as a byte count, written as a size such as "512MiB"."""


class SecretMarker(msgspec.Struct, frozen=True):
    """Marks a string that a plan file must take from an environment variable."""


class StringFormat(NamedTuple):
    """The format of a string, as a description for error messages and a regular expression for editors."""

    words: str
    pattern: str


class AcceptsListMarker(msgspec.Struct, frozen=True):
    """Marks a field that also accepts a list. Empty strings in the list are ignored."""


#: A positive duration. Fields that accept zero declare their own range.
Duration = Annotated[timedelta, RangeConstraint(0.001)]
Size = Annotated[int, RangeConstraint(1024), ByteSizeMarker()]
