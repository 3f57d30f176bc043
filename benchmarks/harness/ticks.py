"""Counts finished tasks without using the broker. Each thread that runs tasks writes its own file.

The file is memory-mapped, so recording a task takes a few hundred nanoseconds on every system, and reading
it does not involve the worker. A bitmap of task numbers follows the count, because the count alone would
not reveal one lost task and one duplicate.
"""

import mmap
import os
import struct
import threading
import time
from pathlib import Path
from typing import NamedTuple

# The count and the first and last completion times, in CLOCK_MONOTONIC seconds, which all processes share.
_RECORD = struct.Struct("<Qdd")
# The size of the bitmap in bits.
NUMBERS = 1 << 21
_BYTES = _RECORD.size + NUMBERS // 8
# The time allowed for workers to start, and then between two completions.
START_TIMEOUT_S, STALL_TIMEOUT_S = 60.0, 30.0


class _ThreadCompletionRecord:
    """One thread's completion record. Its greenlets can share it, because `add` never yields."""

    def __init__(self) -> None:
        path = Path(os.environ["BENCH_TICKS"]) / f"{os.getpid()}-{threading.get_native_id()}"
        with path.open("w+b") as file:
            file.truncate(_BYTES)
            self._map = mmap.mmap(file.fileno(), _BYTES)
        self._finished = 0
        self._first = time.monotonic()

    def add(self, number: int) -> None:
        self._finished += 1
        self._map[_RECORD.size + (number >> 3)] |= 1 << (number & 7)
        _RECORD.pack_into(self._map, 0, self._finished, self._first, time.monotonic())


_pages: dict[int, _ThreadCompletionRecord] = {}
# A forked child must not write into the record of the thread it was forked from.
os.register_at_fork(after_in_child=_pages.clear)


class CompletionProgress(NamedTuple):
    """A measurement's task count and its first and last completion times, which are 0.0 if it has none."""

    finished: int
    first: float
    last: float


def tick(number: int) -> None:
    """Record that the task with this number has finished."""
    thread = threading.get_native_id()
    page = _pages.get(thread)
    if page is None:
        page = _pages[thread] = _ThreadCompletionRecord()
    page.add(number)


def read(directory: Path) -> CompletionProgress:
    """Sum the records of all threads."""
    records = [record for record in map(_read_record, directory.iterdir()) if record[0]]
    if not records:
        return CompletionProgress(0, 0.0, 0.0)
    counts, first_times, last_times = zip(*records, strict=True)
    return CompletionProgress(sum(counts), min(first_times), max(last_times))


def _read_record(path: Path) -> tuple[int, float, float]:
    with path.open("rb") as file:
        head = file.read(_RECORD.size)
    return _RECORD.unpack(head) if len(head) == _RECORD.size else (0, 0.0, 0.0)


def count_distinct(directory: Path) -> int:
    """Count the distinct task numbers that have finished."""
    bits = 0
    for path in directory.iterdir():
        bits |= int.from_bytes(path.read_bytes()[_RECORD.size :], "little")
    return bits.bit_count()


def wait_for(directory: Path, target: int, *, distinct: bool = True) -> CompletionProgress:
    """Wait until `target` tasks have finished. With `distinct`, duplicate runs do not count.

    Raises:
        TimeoutError: If the workers stall, which means that a task was lost or a worker died.
    """
    deadline, finished = time.monotonic() + START_TIMEOUT_S, 0
    while (progress := read(directory)).finished < target or (
        distinct and count_distinct(directory) < target
    ):
        if progress.finished != finished:
            deadline, finished = time.monotonic() + STALL_TIMEOUT_S, progress.finished
        if time.monotonic() > deadline:
            raise TimeoutError(f"the workers stalled after {finished} of {target} tasks")
        # Poll slowly, because this process shares the cores that are being measured.
        time.sleep(0.03)
    return read(directory)
