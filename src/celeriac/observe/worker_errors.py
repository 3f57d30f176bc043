"""The latest errors of a worker's own machinery, in memory that it shares with the processes that it forks.

A process can write here even when it cannot open a file or a connection. Each event has one entry, and there is no
lock, so an entry that is read during a write is skipped.
"""

import logging
import mmap
import struct
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from celeriac.events import VOCABULARY
from celeriac.redaction import sanitize_line

#: The history has the errors of tasks, and failed housekeeping delays no task.
_IGNORED = (
    "task.retrying",
    "task.retried",
    "task.failed",
    "task.no_outcome",
    "steps.retrying",
    "chord.failed",
    "janitor.failed",
    "results.not_deleted",
)
_WITHOUT_ERROR_FIELD = (
    "broker.ack_refused",
    "broker.lease_lapsed",
    "broker.set_aside",
    "broker.stored_again",
    "limit.paused",
    "rabbitmq.blocked",
    "send.spooled",
    "task.files_exhausted",
    "task.isolated",
    "task.stopped",
)
_EVENTS = [
    name
    for name, (level, template) in VOCABULARY.items()
    if name in _WITHOUT_ERROR_FIELD
    or (level >= logging.WARNING and "{error}" in template and name not in _IGNORED)
]
_TEXT_BYTES = 300
#: After this long without an occurrence, the count of an event starts again.
_QUIET_S = 300.0
_ENTRY = struct.Struct(f"=ddQI{_TEXT_BYTES}s")
_OFFSETS = {name: position * _ENTRY.size for position, name in enumerate(_EVENTS)}
_table = mmap.mmap(-1, _ENTRY.size * len(_EVENTS))


class LoggedError(NamedTuple):
    """The last occurrence of an event. It has occurred `times` times within `over_s`. Its text may quote task data."""

    event: str
    age_s: float
    text: str
    times: int = 1
    over_s: float = 0.0


def remember_error(_room: str, event: str, fields: Mapping[str, Any]) -> None:
    """Store an event if it reports an error. This is a listener for `celeriac.events`."""
    if (offset := _OFFSETS.get(event)) is not None:
        with suppress(Exception):  # Formatting an exception runs the application's code.
            line = sanitize_line(VOCABULARY[event][1].format(**fields)).replace("\\n  ", " ")
            text = line.encode(errors="replace")[:_TEXT_BYTES]
            now, (first_at, last_at, times, *_) = time.monotonic(), _ENTRY.unpack_from(_table, offset)
            if not times or now - last_at > _QUIET_S:
                first_at, times = now, 0
            _ENTRY.pack_into(_table, offset, first_at, now, times + 1, zlib.crc32(text), text)


def latest_errors() -> tuple[LoggedError, ...]:
    """Return the last error of each kind in any process of this worker."""
    errors = []
    for event, offset in _OFFSETS.items():
        first_at, at, times, checksum, padded = _ENTRY.unpack_from(_table, offset)
        if (text := padded.rstrip(b"\0")) and zlib.crc32(text) == checksum:
            errors.append(
                LoggedError(event, time.monotonic() - at, text.decode(errors="ignore"), times, at - first_at)
            )
    return tuple(errors)
