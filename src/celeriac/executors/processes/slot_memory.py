"""Memory shared between a slot and its parent, with the running task, termination requests, health and counters."""

import mmap
import struct
import time
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

#: The parent reads the memory at this interval. If a slot asks for it, the parent watches closely for a while.
UNWATCHED_S, WATCHED_FOR_S = 1.0, 0.5

_NUMBER = struct.Struct("<Q")
_TIME = struct.Struct("<d")
#: A run's soft and hard time limit, which follow its number and its two start times.
_LIMITS = struct.Struct("<dd")
_LIMITS_AT = _NUMBER.size + 2 * _TIME.size
#: The fields of `RunningTaskRecord`.
_RUN = struct.Struct("<Qdddd?256s256s23s")
#: The reporting process's id, and which of its background loops have failed.
_HEALTH = struct.Struct("<Q200s")
_HEALTH_AT = _RUN.size
_FIELDS_AT = _HEALTH_AT + _HEALTH.size


class Field(IntEnum):
    """The numbers in shared memory, by their offset. Each is 0 in a new process."""

    #: Written by the parent: the run in which to raise the soft time limit, the run to terminate, and the run that
    #: has exceeded its hard time limit.
    SOFT_LIMITED_RUN = _FIELDS_AT
    TERMINATED_RUN = _FIELDS_AT + 8
    TIMED_OUT_RUN = _FIELDS_AT + 16
    #: Written by the parent: the number of commands for this process.
    COMMANDS = _FIELDS_AT + 24
    #: 1 once the `worker_process_init` handlers have returned.
    INITIALIZED = _FIELDS_AT + 32
    #: 1 once the process has settled or requeued all of its messages and is about to exit.
    STOPPED = _FIELDS_AT + 40
    #: A termination signal that the parent did not send.
    EXTERNAL_SIGNAL = _FIELDS_AT + 48
    #: The number of queries that the process has answered.
    ANSWERS = _FIELDS_AT + 56
    #: The offer that the process is handling, from before it is decoded.
    TAKEN = _FIELDS_AT + 64


_COUNTS_AT = max(Field) + _NUMBER.size


class SlotHealth(NamedTuple):
    """The latest health report of a slot. `failure` is empty for a healthy slot, and `pid` is 0 without a report."""

    pid: int = 0
    failure: str = ""


class RunningTaskRecord(NamedTuple):
    """One run of a task in a slot.

    Attributes:
        number: Identifies the run within the slot.
        since: The start time from `time.monotonic()`, which is the same in all processes.
        began: The start time in epoch seconds.
        soft_s: The soft time limit, or 0 for none.
        hard_s: The hard time limit, or 0 for none.
        has_buffered_acks: Whether the acknowledgements of earlier tasks were still buffered when it started.
        tag: The message's delivery tag.
    """

    number: int
    since: float
    began: float
    soft_s: float
    hard_s: float
    has_buffered_acks: bool
    task_id: str
    name: str
    tag: str


class SlotSharedMemory:
    """The shared memory of one slot. The parent creates it before forking.

    Args:
        names: The task names. Each gets a counter that survives the slot's process.
    """

    def __init__(self, names: Sequence[str]) -> None:
        counted = ("", *names)  # "" counts tasks that are registered later
        self._map = mmap.mmap(-1, _COUNTS_AT + _NUMBER.size * len(counted))
        self._counter_offsets = {
            name: _COUNTS_AT + _NUMBER.size * position for position, name in enumerate(counted)
        }
        self._number = 0
        self._counts = dict.fromkeys(counted, 0)

    def __getitem__(self, field: Field) -> int:
        number: int = _NUMBER.unpack_from(self._map, field)[0]
        return number

    def __setitem__(self, field: Field, number: int) -> None:
        _NUMBER.pack_into(self._map, field, number)

    # Methods for the slot.

    @property
    def next_run_number(self) -> int:
        """The number that `record_task_start` will give to the next run."""
        return self._number + 2

    def record_task_start(
        self, task_id: str, name: str, tag: str, soft_s: float, hard_s: float, has_buffered_acks: bool
    ) -> None:
        """Record that a task has started."""
        number = self._number = self._number + 2
        _NUMBER.pack_into(self._map, 0, number - 1)
        now = time.monotonic()
        _RUN.pack_into(
            self._map,
            0,
            number - 1,
            now,
            time.time(),
            soft_s,
            hard_s,
            has_buffered_acks,
            task_id.encode(errors="replace")[:256],
            name.encode(errors="replace")[:256],
            tag.encode(),
        )
        _NUMBER.pack_into(self._map, 0, number)
        counted = name if name in self._counter_offsets else ""
        count = self._counts[counted] = self._counts[counted] + 1
        _NUMBER.pack_into(self._map, self._counter_offsets[counted], count)

    def restart_time_limits(self) -> None:
        """Measure the running task's time from now."""
        # `pack_into` would first write zeros, which mean that the slot is idle.
        self._map[_NUMBER.size : _NUMBER.size + _TIME.size] = _TIME.pack(time.monotonic())

    def change_time_limits(self, soft_s: float, hard_s: float) -> None:
        """Replace the running task's time limits."""
        self._map[_LIMITS_AT : _LIMITS_AT + _LIMITS.size] = _LIMITS.pack(soft_s, hard_s)

    def record_task_end(self) -> None:
        """Record that the slot is idle."""
        _TIME.pack_into(self._map, _NUMBER.size, 0.0)

    def write_health(self, health: SlotHealth) -> None:
        """Replace the slot's health report."""
        _HEALTH.pack_into(self._map, _HEALTH_AT, health.pid, health.failure.encode(errors="replace"))

    def reset_for_new_process(self) -> None:
        """Prepare the memory for the slot's next process, keeping the counters."""
        self._number = (_NUMBER.unpack_from(self._map, 0)[0] // 2 + 1) * 2
        for field in Field:
            self[field] = 0
        self._counts = self.task_start_counts()
        self.record_task_end()

    # Methods for the parent.

    def current_run(self) -> RunningTaskRecord | None:
        """Return the running task, or None if the slot is idle or is writing the record right now."""
        for _ in range(3):
            number, since, began, soft_s, hard_s, has_buffered_acks, task_id, name, tag = _RUN.unpack_from(
                self._map, 0
            )
            if number % 2 == 0 and _NUMBER.unpack_from(self._map, 0)[0] == number:
                if not since:
                    return None
                return RunningTaskRecord(
                    number,
                    since,
                    began,
                    soft_s,
                    hard_s,
                    has_buffered_acks,
                    _decode_nul_padded_text(task_id),
                    _decode_nul_padded_text(name),
                    _decode_nul_padded_text(tag),
                )
        return None

    @property
    def has_started_a_task(self) -> bool:
        """Whether the slot's latest process has started any task."""
        return bool(_NUMBER.unpack_from(self._map, 0)[0] > self._number)

    def read_health(self) -> SlotHealth:
        """Return the slot's latest health report."""
        pid, failure = _HEALTH.unpack_from(self._map, _HEALTH_AT)
        return SlotHealth(pid, _decode_nul_padded_text(failure))

    def task_start_counts(self) -> dict[str, int]:
        """Return how many times each task has started in this slot."""
        return {
            name: _NUMBER.unpack_from(self._map, position)[0]
            for name, position in self._counter_offsets.items()
        }

    def close(self) -> None:
        self._map.close()


def _decode_nul_padded_text(padded: bytes) -> str:
    return padded.rstrip(b"\0").decode(errors="replace")
