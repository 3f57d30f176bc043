"""When each running task last reported progress, in memory that a worker shares with the processes that it forks.

The table has a fixed size and no lock. If two tasks share an entry, the earlier one appears to have made no report.
"""

import mmap
import struct
import time
import zlib
from typing import NamedTuple

_ENTRY = struct.Struct("=Qdd")
_ENTRIES = 8192
_table = mmap.mmap(-1, _ENTRY.size * _ENTRIES)


class ProgressReport(NamedTuple):
    """The time since a task's last report, and the longest time between two of its reports."""

    age_s: float
    longest_gap_s: float


def mark_progress(task_id: str) -> None:
    """Note that a task has just reported progress."""
    digest, offset = _locate(task_id)
    _ENTRY.pack_into(_table, offset, digest, time.monotonic(), max(last_report(task_id) or [0.0]))


def last_report(task_id: str) -> ProgressReport | None:
    """Return a task's last report in this worker, if it has made one."""
    digest, offset = _locate(task_id)
    owner, at, longest_gap_s = _ENTRY.unpack_from(_table, offset)
    return ProgressReport(time.monotonic() - at, longest_gap_s) if at and owner == digest else None


def _locate(task_id: str) -> tuple[int, int]:
    digest = zlib.crc32(task_id.encode("utf-8", "replace"))
    return digest, digest % _ENTRIES * _ENTRY.size
