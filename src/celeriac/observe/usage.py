"""Measures the CPU time and memory of each task, in the process that runs it.

Task events are sent by the worker's main process, so measurements reach it through shared memory.
"""

import mmap
import os
import struct
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, NotRequired, TypedDict

from celery import signals
from celery.concurrency import get_implementation
lazy import psutil

from celeriac.lazy_names import loaded_names
from celeriac.plan.executors import executor_of_pool_class
from celeriac.system.posix import IS_POSIX

__dir__ = loaded_names(globals())

if IS_POSIX:
    import resource

#: A hash of the task id, then the fields of `ResourceUsage`.
_SLOT = struct.Struct("=qddQq")
#: A task can overwrite another's slot before it is read, which loses that one measurement.
_SLOTS = 8192
_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024
#: An earlier peak that is this far above the current size would hide the peak of the next task.
_STALE_PEAK_BYTES = 8 * 2**20
#: Threads compete for the GIL if their process computes for at least this fraction of the time.
_GIL_SATURATED = 0.75
#: The open files in /proc, by process id and path. Opening one takes several times as long as reading it.
_proc_files: dict[tuple[int, str], int] = {}


class ResourceUsage(TypedDict):
    """The CPU time and memory that one task attempt used.

    Attributes:
        cpu_s: Its CPU time.
        cpu_wait_s: How long it could have computed while other processes had the CPUs, or other threads had the GIL.
        memory_bytes: The peak memory that a fresh process needs for it, or 0 if it shared the process with other
            tasks. What earlier tasks have left behind is not included.
        retained_bytes: How much larger its process was afterwards, if the size changed. It can be negative.
    """

    cpu_s: float
    cpu_wait_s: float
    memory_bytes: int
    retained_bytes: NotRequired[int]


type _Measured = tuple[float, float, int, int]


class _ProcessCounters(NamedTuple):
    cpu_s: float
    cpu_wait_s: float
    peak_bytes: int
    resident_bytes: int
    private_bytes: int


class _ProcessMeter:
    """Measures tasks that have their process to themselves."""

    def __init__(self) -> None:
        #: The thread and the number of context switches when the CPU wait was last read, and that wait.
        self._last_cpu_wait = ((0, 0), 0.0)
        #: The process, and its size before its first task.
        self._fresh = (0, 0)
        self._can_reset_peak = sys.platform == "linux"

    def start(self) -> _ProcessCounters:
        counters = self._read()
        if self._can_reset_peak and counters.peak_bytes > counters.resident_bytes + _STALE_PEAK_BYTES:
            # `max_memory_per_child` is not affected, because it has already seen the peak of the previous task.
            with suppress(OSError):
                Path("/proc/self/clear_refs").write_bytes(b"5")
            before, counters = counters, self._read()
            self._can_reset_peak = counters.peak_bytes < before.peak_bytes
        return counters

    def stop(self, start: _ProcessCounters) -> _Measured:
        end, pid = self._read(), os.getpid()
        retained_bytes = end.private_bytes - start.private_bytes
        if self._fresh[0] != pid:
            # The first task imports modules and opens connections, which is not a leak.
            self._fresh, retained_bytes = (pid, start.resident_bytes), 0
        # An unchanged peak is that of an earlier task.
        peak_bytes = end.peak_bytes if end.peak_bytes > start.peak_bytes else end.resident_bytes
        memory_bytes = self._fresh[1] + max(peak_bytes - start.resident_bytes, 0)
        return end.cpu_s - start.cpu_s, end.cpu_wait_s - start.cpu_wait_s, memory_bytes, retained_bytes

    def _read(self) -> _ProcessCounters:
        own, children = resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN)
        # A thread cannot have waited for a CPU without a context switch, and most short tasks have none.
        switches = threading.get_ident(), own.ru_nvcsw + own.ru_nivcsw
        read_at_switches, cpu_wait_s = self._last_cpu_wait
        if switches != read_at_switches:
            cpu_wait_s = _thread_cpu_wait_s()
            self._last_cpu_wait = switches, cpu_wait_s
        cpu_s = own.ru_utime + own.ru_stime + children.ru_utime + children.ru_stime
        resident, shared = _read_proc_fields("/proc/self/statm")
        return _ProcessCounters(
            cpu_s,
            cpu_wait_s,
            own.ru_maxrss * _RSS_UNIT_BYTES,
            resident * mmap.PAGESIZE,
            (resident - shared) * mmap.PAGESIZE,
        )


class _ThreadCounters(NamedTuple):
    wall_s: float
    cpu_s: float
    cpu_wait_s: float
    process_cpu_s: float
    sleeps: int


class _ThreadMeter:
    """Measures tasks that have only their thread to themselves."""

    def start(self) -> _ThreadCounters:
        of_thread = getattr(resource, "RUSAGE_THREAD", None)  # Only Linux has it.
        sleeps = 0 if of_thread is None else resource.getrusage(of_thread).ru_nvcsw
        return _ThreadCounters(
            time.monotonic(), time.thread_time(), _thread_cpu_wait_s(), time.process_time(), sleeps
        )

    def stop(self, start: _ThreadCounters) -> _Measured:
        used = _ThreadCounters._make(
            after - before for before, after in zip(start, self.start(), strict=True)
        )
        return used.cpu_s, used.cpu_wait_s + _estimate_gil_wait_s(used), 0, 0


def _estimate_gil_wait_s(used: _ThreadCounters) -> float:
    """Estimate how long a thread waited for the GIL. To the kernel, that is the same as waiting for I/O."""
    if used.cpu_s <= 0:
        return 0.0
    # On a busy host, the other threads also held the GIL while they were waiting for a CPU.
    slowdown = (used.cpu_s + used.cpu_wait_s) / used.cpu_s
    if used.process_cpu_s * slowdown < _GIL_SATURATED * used.wall_s:
        return 0.0
    blocked_s = max(used.wall_s - used.cpu_s - used.cpu_wait_s, 0.0)
    # A thread that waits for the GIL wakes up once per switch interval, whereas one that waits for I/O sleeps through.
    return min(blocked_s, used.sleeps * sys.getswitchinterval()) if sys.platform == "linux" else blocked_s


class _TaskUsageMeasurements:
    """The resource usage of one worker's tasks, in shared memory. Create it before the worker forks.

    Args:
        owns_process: Whether a task has its process to itself. Otherwise, only its thread is measured.
    """

    def __init__(self, *, owns_process: bool) -> None:
        self._meter: Any = _ProcessMeter() if owns_process else _ThreadMeter()
        self._memory = mmap.mmap(-1, _SLOT.size * _SLOTS)
        self._counters_at_start: dict[str, _ProcessCounters | _ThreadCounters] = {}

    def start_measuring(self, task_id: str, **_: Any) -> None:
        self._counters_at_start[task_id] = self._meter.start()

    def stop_measuring(self, task_id: str, **_: Any) -> None:
        start = self._counters_at_start.pop(task_id, None)
        if start is not None:
            # Forked processes share the seed of `hash`.
            key = hash(task_id)
            _SLOT.pack_into(self._memory, key % _SLOTS * _SLOT.size, key, *self._meter.stop(start))

    def pop_usage(self, task_id: str) -> ResourceUsage | None:
        key = hash(task_id)
        offset = key % _SLOTS * _SLOT.size
        stored_key, cpu_s, cpu_wait_s, memory_bytes, retained_bytes = _SLOT.unpack_from(self._memory, offset)
        if stored_key != key or not key:
            return None
        _SLOT.pack_into(self._memory, offset, 0, 0.0, 0.0, 0, 0)
        usage: ResourceUsage = {"cpu_s": cpu_s, "cpu_wait_s": cpu_wait_s, "memory_bytes": memory_bytes}
        if retained_bytes:
            usage["retained_bytes"] = retained_bytes
        return usage


_measurements: _TaskUsageMeasurements | None = None


def start_measuring_task_usage(sender: Any, **_: Any) -> None:
    """Start measuring the tasks of a worker, if its executor allows it. This is a `worker_init` handler."""
    global _measurements  # noqa: PLW0603 - Celery's signals are global too
    executor = executor_of_pool_class(get_implementation(sender.pool_cls))
    if _measurements is not None or executor.is_cooperative:
        return
    _measurements = _TaskUsageMeasurements(owns_process=executor.has_processes or executor.has_one_slot)
    signals.task_prerun.connect(_measurements.start_measuring, weak=False)
    signals.task_postrun.connect(_measurements.stop_measuring, weak=False)


def pop_task_resource_usage(task_id: str) -> ResourceUsage | None:
    """Return the CPU time and memory of an attempt that has just ended, or None if it was not measured."""
    return None if _measurements is None else _measurements.pop_usage(task_id)


def private_memory_bytes(pid: int) -> int:
    """Return a process's resident memory, without mapped files on Linux. Return 0 if the process has exited."""
    if sys.platform == "linux":
        try:
            with open(f"/proc/{pid}/statm", "rb", buffering=0) as file:  # noqa: PTH123 - a `Path` doubles the cost
                _, resident, shared = map(int, file.read(256).split()[:3])
        except OSError, ValueError:
            return 0
        size_bytes = (resident - shared) * mmap.PAGESIZE
    else:
        try:
            size_bytes = int(psutil.Process(pid).memory_info().rss)
        except psutil.Error:
            return 0
    return size_bytes


def _thread_cpu_wait_s() -> float:
    return _read_proc_fields("/proc/thread-self/schedstat")[0] / 1e9


def _read_proc_fields(path: str) -> tuple[int, int]:
    """Return the second and third fields of a file in /proc, or zeros on systems that lack it."""
    key = os.getpid(), path
    try:
        if threading.get_ident() != threading.main_thread().ident:
            # Other threads can exit at any time, and would leave their files open.
            fields = Path(path).read_bytes().split()
        else:
            if key not in _proc_files:
                _proc_files[key] = os.open(path, os.O_RDONLY)
            fields = os.pread(_proc_files[key], 128, 0).split(b" ", 3)
        return int(fields[1]), int(fields[2])
    except OSError, IndexError, ValueError:
        # A task may have closed the file. Its descriptor must not be closed again, because it may have been reused.
        _proc_files.pop(key, None)
        return 0, 0
