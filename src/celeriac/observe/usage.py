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
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

from celery import signals

#: A hash of the task id, then the fields of `ResourceUsage`.
_SLOT = struct.Struct("=QddQ")
#: A task can overwrite another's slot before it is read, which loses that one measurement.
_SLOTS = 8192
#: Tasks on these executors share a thread, so their CPU time cannot be told apart.
_COOPERATIVE = ("gevent", "eventlet", "asyncio")
_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024
#: The open files in /proc, by process id and path. Opening one takes several times as long as reading it.
_proc_files: dict[tuple[int, str], int] = {}


class ResourceUsage(NamedTuple):
    """The CPU time and memory that one task attempt used.

    Attributes:
        cpu_s: Its CPU time.
        cpu_wait_s: How long it was runnable while other processes had the CPUs. Only Linux reports this.
        memory_bytes: The peak resident memory of its process, or 0 if it shared the process with other tasks.
    """

    cpu_s: float
    cpu_wait_s: float
    memory_bytes: int


class ResourceMeter:
    """Measures CPU time and memory from its creation until `read`, which must be called in the same thread.

    Args:
        owns_process: Whether no other task runs in this process. Otherwise, only the current thread is measured.
    """

    def __init__(self, *, owns_process: bool) -> None:
        self._owns_process = owns_process
        self._start = self._read_resource_usage()

    def read(self) -> ResourceUsage:
        """Return the usage so far."""
        cpu_s, cpu_wait_s, peak_bytes = self._read_resource_usage()
        if self._owns_process and peak_bytes == self._start.memory_bytes:
            # The peak is from an earlier task. It cannot be reset without affecting max_memory_per_child.
            peak_bytes = _resident_bytes()
        return ResourceUsage(cpu_s - self._start.cpu_s, cpu_wait_s - self._start.cpu_wait_s, peak_bytes)

    def _read_resource_usage(self) -> ResourceUsage:
        cpu_wait_s = _read_proc_field("/proc/thread-self/schedstat") / 1e9
        if not self._owns_process:
            return ResourceUsage(time.thread_time(), cpu_wait_s, 0)
        own, children = resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu_s = own.ru_utime + own.ru_stime + children.ru_utime + children.ru_stime
        return ResourceUsage(cpu_s, cpu_wait_s, own.ru_maxrss * _RSS_UNIT_BYTES)


class _TaskUsageMeasurements:
    """The resource usage of one worker's tasks, in shared memory. Create it before the worker forks."""

    def __init__(self, *, owns_process: bool) -> None:
        self._owns_process = owns_process
        self._memory = mmap.mmap(-1, _SLOT.size * _SLOTS)
        self._meters: dict[str, ResourceMeter] = {}

    def start_measuring(self, task_id: str, **_: Any) -> None:
        self._meters[task_id] = ResourceMeter(owns_process=self._owns_process)

    def stop_measuring(self, task_id: str, **_: Any) -> None:
        meter = self._meters.pop(task_id, None)
        if meter is not None:
            key, offset = _shared_memory_key_and_offset(task_id)
            _SLOT.pack_into(self._memory, offset, key, *meter.read())

    def pop_usage(self, task_id: str) -> ResourceUsage | None:
        key, offset = _shared_memory_key_and_offset(task_id)
        stored_key, *values = _SLOT.unpack_from(self._memory, offset)
        if stored_key != key:
            return None
        _SLOT.pack_into(self._memory, offset, 0, 0.0, 0.0, 0)
        return ResourceUsage(*values)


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


def _shared_memory_key_and_offset(task_id: str) -> tuple[int, int]:
    key = int.from_bytes(blake2b(str(task_id).encode("utf-8", "replace"), digest_size=8).digest())
    return key, key % _SLOTS * _SLOT.size


def _resident_bytes() -> int:
    return _read_proc_field("/proc/self/statm") * resource.getpagesize()


def _read_proc_field(path: str) -> int:
    """Return the second field of a file in /proc, or 0 on systems that lack it."""
    key = os.getpid(), path
    try:
        if threading.current_thread() is not threading.main_thread():
            # Other threads can exit at any time, and would leave their files open.
            return int(Path(path).read_bytes().split()[1])
        if key not in _proc_files:
            _proc_files[key] = os.open(path, os.O_RDONLY)
        return int(os.pread(_proc_files[key], 128, 0).split()[1])
    except (OSError, IndexError, ValueError):
        # A task may have closed the file. Its descriptor must not be closed again, because it may have been reused.
        _proc_files.pop(key, None)
        return 0
