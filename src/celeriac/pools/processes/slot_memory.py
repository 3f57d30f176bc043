"""Memory shared between a slot and its parent, with the running task, termination requests, health and counters."""

from __future__ import annotations

import mmap
import struct
import time
from collections.abc import Sequence
from typing import NamedTuple

_NUMBER = struct.Struct("<Q")
_TIME = struct.Struct("<d")
#: The fields of `RunningTaskRecord`.
_RUN = struct.Struct("<QddddQ256s256s512s")
#: The numbers of the runs for which a soft and a hard termination were requested.
_SOFT_AT, _HARD_AT = _RUN.size, _RUN.size + _NUMBER.size
_CONSUMER = struct.Struct("<Q64s")
_CONSUMER_AT = _HARD_AT + _NUMBER.size
#: The reporting process's id, why it cannot consume, and which of its background loops have failed.
_HEALTH = struct.Struct("<Q200s200s")
_HEALTH_AT = _CONSUMER_AT + _CONSUMER.size
#: Whether the process has finished its `worker_process_init` handlers.
_INITIALIZED_AT = _HEALTH_AT + _HEALTH.size
#: Whether the process has received a SIGTERM that the parent did not request.
_SIGNALLED_AT = _INITIALIZED_AT + _NUMBER.size
_COUNTS_AT = _SIGNALLED_AT + _NUMBER.size


class SlotHealth(NamedTuple):
    """The latest health report of a slot. Both texts are empty for a healthy slot, and `pid` is 0 without a report."""

    pid: int = 0
    not_ready_reason: str = ""
    failure: str = ""


class RunningTaskRecord(NamedTuple):
    """One run of a task in a slot.

    Attributes:
        number: Identifies the run within the slot.
        since: The start time from `time.monotonic()`, which is the same in all processes.
        began: The start time in epoch seconds.
        soft_s: The soft time limit, or 0 for none.
        hard_s: The hard time limit, or 0 for none.
        prefetched: The number of messages that the slot had fetched but not delivered when the task started.
        tag: The message's delivery tag.
    """

    number: int
    since: float
    began: float
    soft_s: float
    hard_s: float
    prefetched: int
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

    # Methods for the slot.

    def record_task_start(
        self, task_id: str, name: str, tag: str, soft_s: float, hard_s: float, prefetched: int
    ) -> int:
        """Record that a task has started, and return the run's number."""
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
            prefetched,
            task_id.encode(errors="replace")[:256],
            name.encode(errors="replace")[:256],
            tag.encode(errors="replace")[:512],
        )
        _NUMBER.pack_into(self._map, 0, number)
        counted = name if name in self._counter_offsets else ""
        count = self._counts[counted] = self._counts[counted] + 1
        _NUMBER.pack_into(self._map, self._counter_offsets[counted], count)
        return number

    def record_task_end(self) -> None:
        """Record that the slot is idle."""
        _TIME.pack_into(self._map, _NUMBER.size, 0.0)

    def mark_initialized(self) -> None:
        """Record that the process has finished its `worker_process_init` handlers."""
        _NUMBER.pack_into(self._map, _INITIALIZED_AT, 1)

    def record_external_sigterm(self) -> None:
        """Record a SIGTERM that does not terminate the current run on the parent's request."""
        _NUMBER.pack_into(self._map, _SIGNALLED_AT, 1)

    def set_consumer_id(self, consumer: str) -> None:
        """Record the id of the slot's broker consumer."""
        number = _CONSUMER.unpack_from(self._map, _CONSUMER_AT)[0]
        _CONSUMER.pack_into(self._map, _CONSUMER_AT, number + 1, consumer.encode())

    def write_health(self, health: SlotHealth) -> None:
        """Replace the slot's health report."""
        texts = (text.encode(errors="replace") for text in (health.not_ready_reason, health.failure))
        _HEALTH.pack_into(self._map, _HEALTH_AT, health.pid, *texts)

    def is_termination_requested(self, number: int, *, softly: bool) -> bool:
        """Return whether the parent has requested the termination of this run."""
        return bool(_NUMBER.unpack_from(self._map, _SOFT_AT if softly else _HARD_AT)[0] == number)

    def reset_for_new_process(self) -> None:
        """Prepare the memory for the slot's next process, keeping the counters."""
        self._number = (_NUMBER.unpack_from(self._map, 0)[0] // 2 + 1) * 2
        _CONSUMER.pack_into(self._map, _CONSUMER_AT, 0, b"")
        _NUMBER.pack_into(self._map, _INITIALIZED_AT, 0)
        _NUMBER.pack_into(self._map, _SIGNALLED_AT, 0)
        self._counts = self.task_start_counts()
        self.record_task_end()

    # Methods for the parent.

    def current_run(self) -> RunningTaskRecord | None:
        """Return the running task, or None if the slot is idle or is writing the record right now."""
        for _ in range(3):
            number, since, began, soft_s, hard_s, prefetched, task_id, name, tag = _RUN.unpack_from(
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
                    prefetched,
                    _decode_nul_padded_text(task_id),
                    _decode_nul_padded_text(name),
                    _decode_nul_padded_text(tag),
                )
        return None

    def request_termination(self, number: int, *, softly: bool) -> None:
        """Mark a run for termination. The slot checks this mark when it receives the signal."""
        _NUMBER.pack_into(self._map, _SOFT_AT if softly else _HARD_AT, number)

    @property
    def is_initialized(self) -> bool:
        """Whether the process has finished its `worker_process_init` handlers."""
        return bool(_NUMBER.unpack_from(self._map, _INITIALIZED_AT)[0])

    @property
    def has_received_external_sigterm(self) -> bool:
        """Whether the process has received a SIGTERM that the parent did not request."""
        return bool(_NUMBER.unpack_from(self._map, _SIGNALLED_AT)[0])

    def read_health(self) -> SlotHealth:
        """Return the slot's latest health report."""
        pid, not_ready_reason, failure = _HEALTH.unpack_from(self._map, _HEALTH_AT)
        return SlotHealth(pid, _decode_nul_padded_text(not_ready_reason), _decode_nul_padded_text(failure))

    def read_consumer_id(self) -> str:
        """Return the id of the slot's broker consumer, or "" if it has none yet."""
        return _decode_nul_padded_text(_CONSUMER.unpack_from(self._map, _CONSUMER_AT)[1])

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
