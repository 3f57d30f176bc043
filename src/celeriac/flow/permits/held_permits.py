"""Shared memory in which a worker's pool processes list their permits for the main process."""

import mmap
import os
import socket
import struct
import zlib
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from billiard.process import current_process

from celeriac.coordination.permits import Permit
from celeriac.system.alive import process_may_be_alive
from celeriac.system.pool_process import SLOT

#: A pool process that does not fit renews its own permits.
_MAX_PROCESSES = 1024
_LIST_BYTES = 16 * 1024
#: The length and the checksum of a list, by which the reader detects one that is being replaced.
_HEADER = struct.Struct("=II")
_LISTS_AT = _HEADER.size * _MAX_PROCESSES
_NO_LISTS = bytes(_LISTS_AT)


class HeldPermit(NamedTuple):
    """A permit of a running task. `acquired_at` is the monotonic time before the request."""

    permit: Permit
    task_id: str
    pid: int
    acquired_at: float


_decode = msgspec.msgpack.Decoder(list[HeldPermit]).decode


class SharedPermitTable:
    """One list of permits for each index of a pool. Create it in the main process, before the pool forks."""

    def __init__(self) -> None:
        self._map = mmap.mmap(-1, _LISTS_AT + _LIST_BYTES * _MAX_PROCESSES)
        self._main_pid = os.getpid()
        self._lists: dict[int, list[HeldPermit]] = {}

    def publish(self, held: Sequence[HeldPermit]) -> bool:
        """Replace this pool process's list. Return False if the process has to renew these permits itself."""
        index = getattr(current_process(), "index", None)
        if not SLOT.is_own_process or index is None or index >= _MAX_PROCESSES:
            return False
        encoded = msgspec.msgpack.encode(held) if held else b""
        fits = len(encoded) <= _LIST_BYTES
        encoded = encoded if fits else b""
        start = _LISTS_AT + index * _LIST_BYTES
        self._map[start : start + len(encoded)] = encoded
        header = _HEADER.pack(len(encoded), zlib.crc32(encoded))
        self._map[index * _HEADER.size : (index + 1) * _HEADER.size] = header
        return fits

    def permits_of_children(self) -> list[HeldPermit]:
        """Return the permits of the running pool processes, or none if this is not the main process."""
        if os.getpid() != self._main_pid:
            return []
        if self._map[:_LISTS_AT] == _NO_LISTS:
            self._lists = {}
            return []
        lists = {}
        for index, (length, checksum) in enumerate(_HEADER.iter_unpack(self._map[:_LISTS_AT])):
            if length:
                start = _LISTS_AT + index * _LIST_BYTES
                encoded = self._map[start : start + length]
                lists[index] = (
                    _decode(encoded) if zlib.crc32(encoded) == checksum else self._lists.get(index, [])
                )
        host = socket.gethostname()
        self._lists = lists
        return [
            held for permits in lists.values() for held in permits if process_may_be_alive(host, held.pid)
        ]
