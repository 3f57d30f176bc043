"""Measures the CPU time and memory of each task, in the process that runs it.

Task events are sent by the worker's main process, so measurements reach it through shared memory.
"""

from __future__ import annotations

import mmap
import os
import resource
import struct
import sys
import threading
import time
from pathlib import Path
from typing import Any, TypedDict

from celery import signals

#: A hash of the task id, then the fields of `ResourceUsage`.
_SLOT = struct.Struct("=qddQ")
#: A task can overwrite another's slot before it is read, which loses that one measurement.
_SLOTS = 8192
#: Tasks on these executors share a thread, so their CPU time cannot be told apart.
_COOPERATIVE = ("gevent", "eventlet", "asyncio")
_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024
_PAGE_BYTES = resource.getpagesize()
#: The open files in /proc, by process id and path. Opening one takes several times as long as reading it.
_proc_files: dict[tuple[int, str], int] = {}

#: The CPU time and CPU wait so far in seconds, and the peak memory in bytes.
_Counters = tuple[float, float, int]


class ResourceUsage(TypedDict):
    """The CPU time and memory that one task attempt used.

    Attributes:
        cpu_s: Its CPU time.
        cpu_wait_s: How long it was runnable while other processes had the CPUs. Only Linux reports this.
        memory_bytes: The peak resident memory of its process, or 0 if it shared the process with other tasks.
    """

    cpu_s: float
    cpu_wait_s: float
    memory_bytes: int


class _TaskUsageMeasurements:
    """The resource usage of one worker's tasks, in shared memory. Create it before the worker forks.

    Args:
        owns_process: Whether a task has its process to itself. Otherwise, only its thread is measured.
    """

    def __init__(self, *, owns_process: bool) -> None:
        self._read_counters = self._read_process_counters if owns_process else _read_thread_counters
        self._memory = mmap.mmap(-1, _SLOT.size * _SLOTS)
        self._counters_at_start: dict[str, _Counters] = {}
        #: The thread and the number of context switches when the CPU wait was last read, and that wait.
        self._last_cpu_wait = ((0, 0), 0.0)

    def start_measuring(self, task_id: str, **_: Any) -> None:
        self._counters_at_start[task_id] = self._read_counters()

    def stop_measuring(self, task_id: str, **_: Any) -> None:
        start = self._counters_at_start.pop(task_id, None)
        if start is None:
            return
        cpu_s, cpu_wait_s, peak_bytes = self._read_counters()
        if peak_bytes and peak_bytes == start[2]:
            # The peak is from an earlier task. It cannot be reset without affecting max_memory_per_child.
            peak_bytes = _resident_memory_bytes()
        # Forked processes share the seed of `hash`.
        key = hash(task_id)
        _SLOT.pack_into(
            self._memory, key % _SLOTS * _SLOT.size, key, cpu_s - start[0], cpu_wait_s - start[1], peak_bytes
        )

    def pop_usage(self, task_id: str) -> ResourceUsage | None:
        key = hash(task_id)
        offset = key % _SLOTS * _SLOT.size
        stored_key, cpu_s, cpu_wait_s, memory_bytes = _SLOT.unpack_from(self._memory, offset)
        if stored_key != key or not key:
            return None
        _SLOT.pack_into(self._memory, offset, 0, 0.0, 0.0, 0)
        return {"cpu_s": cpu_s, "cpu_wait_s": cpu_wait_s, "memory_bytes": memory_bytes}

    def _read_process_counters(self) -> _Counters:
        own, children = resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN)
        # A thread cannot have waited for a CPU without a context switch, and most short tasks have none.
        switches = threading.get_ident(), own.ru_nvcsw + own.ru_nivcsw
        read_at_switches, cpu_wait_s = self._last_cpu_wait
        if switches != read_at_switches:
            cpu_wait_s = _thread_cpu_wait_s()
            self._last_cpu_wait = switches, cpu_wait_s
        cpu_s = own.ru_utime + own.ru_stime + children.ru_utime + children.ru_stime
        return cpu_s, cpu_wait_s, own.ru_maxrss * _RSS_UNIT_BYTES


_measurements: _TaskUsageMeasurements | None = None


def start_measuring_task_usage(sender: Any, **_: Any) -> None:
    """Start measuring the tasks of a worker, if its executor allows it. This is a `worker_init` handler."""
    global _measurements  # noqa: PLW0603 - Celery's signals are global too
    executor = str(sender.pool_cls).lower()
    if _measurements is not None or any(name in executor for name in _COOPERATIVE):
        return
    _measurements = _TaskUsageMeasurements(owns_process="thread" not in executor)
    signals.task_prerun.connect(_measurements.start_measuring, weak=False)
    signals.task_postrun.connect(_measurements.stop_measuring, weak=False)


def pop_task_resource_usage(task_id: str) -> ResourceUsage | None:
    """Return the CPU time and memory of an attempt that has just ended, or None if it was not measured."""
    return None if _measurements is None else _measurements.pop_usage(task_id)


def _read_thread_counters() -> _Counters:
    return time.thread_time(), _thread_cpu_wait_s(), 0


def _thread_cpu_wait_s() -> float:
    return _read_second_field_of_proc_file("/proc/thread-self/schedstat") / 1e9


def _resident_memory_bytes() -> int:
    return _read_second_field_of_proc_file("/proc/self/statm") * _PAGE_BYTES


def _read_second_field_of_proc_file(path: str) -> int:
    """Return the second field of a file in /proc, or 0 on systems that lack it."""
    key = os.getpid(), path
    try:
        if threading.get_ident() != threading.main_thread().ident:
            # Other threads can exit at any time, and would leave their files open.
            return int(Path(path).read_bytes().split()[1])
        if key not in _proc_files:
            _proc_files[key] = os.open(path, os.O_RDONLY)
        return int(os.pread(_proc_files[key], 128, 0).split(b" ", 2)[1])
    except (OSError, IndexError, ValueError):
        # A task may have closed the file. Its descriptor must not be closed again, because it may have been reused.
        _proc_files.pop(key, None)
        return 0
