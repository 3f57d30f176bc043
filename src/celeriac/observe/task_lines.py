"""A buffer of the most recent log lines of a worker's tasks, for inspecting a running task."""

from __future__ import annotations

import logging
import os
import tempfile
from contextlib import suppress
from typing import IO

import msgspec

from celeriac.system.posix import IS_POSIX

if IS_POSIX:
    import fcntl

#: The size limit of each of the two files. The older one is truncated when the newer one is full.
_BYTES_MAX = 512 * 1024
_CHARS_MAX, _LINES_MAX = 2000, 50
#: The first read from the end of a file. It usually covers a short task.
_TAIL_BYTES = 8 * 1024

#: All processes of a worker inherit these files, and append each line with a single write.
_files: tuple[IO[bytes], ...] = ()


class LogLine(msgspec.Struct, frozen=True, kw_only=True):
    """A log line. `at` is in epoch seconds, `level` is the level name in `logging`, and `said` is the message."""

    at: float
    level: str
    said: str


class _LogLineWithTaskId(LogLine, frozen=True, kw_only=True):
    task_id: str


def start_buffering_log_lines() -> None:
    """Start buffering log lines, in this process and in those that it forks."""
    global _files  # noqa: PLW0603 - the log record factory is global too
    if not _files:
        _files = tuple(tempfile.TemporaryFile(buffering=0) for _ in range(2))  # noqa: SIM115 - never closed
        for file in _files:
            fcntl.fcntl(file.fileno(), fcntl.F_SETFL, os.O_APPEND)


def buffer_log_record(task_id: str, record: logging.LogRecord) -> None:
    """Buffer a task's log record. This does nothing outside a worker."""
    if not _files:
        return
    message = record.getMessage() if not record.exc_text else f"{record.getMessage()}\n{record.exc_text}"
    line = _LogLineWithTaskId(
        at=record.created, level=record.levelname, said=message[:_CHARS_MAX], task_id=task_id
    )
    try:
        _append_log_line(msgspec.json.encode(line) + b"\n")
    except (OSError, ValueError):  # a full disk or invalid Unicode must not fail the task
        return


def _append_log_line(line: bytes) -> None:
    for file, other in (_files, _files[::-1]):
        size = _size_of(file)
        if size < _BYTES_MAX:
            os.write(file.fileno(), line)
            if size + len(line) >= _BYTES_MAX:
                os.ftruncate(other.fileno(), 0)
            return


def recent_task_log_lines(task_id: str, since: float = 0.0) -> list[LogLine]:
    """Return the most recent log lines of one of this worker's tasks, oldest first. `since` is in epoch seconds."""
    ending = b'"task_id":' + msgspec.json.encode(task_id) + b"}\n"
    found = []
    for file in _files:
        text = _read_tail(file, since)
        # This runs for every retry and failure, and splitting the text into lines takes several times as long.
        at = text.find(ending)
        while at >= 0:
            found.append(text[text.rfind(b"\n", 0, at) + 1 : at + len(ending)])
            at = text.find(ending, at + 1)
    lines = sorted((msgspec.json.decode(line, type=LogLine) for line in found), key=lambda entry: entry.at)
    return [line for line in lines if line.at >= since][-_LINES_MAX:]


def _read_tail(file: IO[bytes], since: float) -> bytes:
    """Return enough whole lines from the end of a file to include those that were logged since a time."""
    size, length = _size_of(file), _TAIL_BYTES
    while length < size:
        text = os.pread(file.fileno(), length, size - length).partition(b"\n")[2]
        first, newline, _ = text.partition(b"\n")
        # Another process may have truncated the file, and a full disk can leave half a line.
        with suppress(ValueError):
            if newline and msgspec.json.decode(first, type=LogLine).at < since:
                return text
        length *= 8
    return os.pread(file.fileno(), size, 0)


def _size_of(file: IO[bytes]) -> int:
    # After fstat, Linux gives the next write a precise timestamp, which costs a journal entry.
    return os.lseek(file.fileno(), 0, os.SEEK_END)
