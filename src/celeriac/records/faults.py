"""Grouping of dead letters into faults. A fault is the same exception in the same task."""

from __future__ import annotations

import hashlib
import re

import msgspec

#: Only the start of an exception message is used, because the rest is mostly data.
_CHARS_MAX = 200
#: Quoted names of keys, columns and classes distinguish faults, so they are kept. Other strings, numbers and ids
#: vary from call to call, so they are removed.
_QUOTED = re.compile(r"'(?!\w{1,40}')[^'\n]*'|\"(?!\w{1,40}\")[^\"\n]*\"")
_ADDRESS = re.compile(r"[\w.+-]+@[\w-]+\.[\w.-]+")
_NUMBERED = re.compile(r"\b(?=\w*\d)[\w-]+\b")


class FailureSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of a group of failures that have the same cause. Times are epoch seconds.

    Attributes:
        id: The fault id that the dead letters share.
        letter: The id of the most recent dead letter. `exception` and `message` come from it.
        steps: The number of dead letters in each recent time interval, oldest first.
    """

    id: str
    letters: int
    first_died_at: float
    last_died_at: float
    reason: str
    task: str | None
    exception: str | None
    message: str | None
    queue: str
    letter: str
    steps: tuple[int, ...] = ()


def fault_id(reason: str, task: str | None, exception: str | None, message: str | None) -> str:
    """Return a dead letter's fault id: 16 hexadecimal digits that are the same for failures with the same cause."""
    first_line = (message or "").partition("\n")[0][:_CHARS_MAX]
    normalized = _NUMBERED.sub("#", _QUOTED.sub("''", _ADDRESS.sub("@", first_line)))
    octets = "\0".join((reason, task or "", exception or "", normalized)).encode("utf-8", "surrogatepass")
    return hashlib.sha256(octets).hexdigest()[:16]
