"""The latest deliveries of all slots of a worker, so that one slot does not repeat a task of another.

RabbitMQ redelivers the unacknowledged messages of a lost connection, and the slot that is running one of them
reconnects only after its task. The redelivery therefore reaches another slot.
"""

from __future__ import annotations

import mmap
import os
import struct

from celeriac.transports.pushing import RedeliveryKind

#: A message's key, and the id of the process that holds it, or 0 once it is acknowledged.
_ENTRY = struct.Struct("<qq")
_KEY = struct.Struct("<q")
_ENTRIES_PER_SLOT, _MAX_SLOTS = 1024, 1024
_SLOT_BYTES = _ENTRY.size * _ENTRIES_PER_SLOT


class SharedDeliveries:
    """A ring of entries for each slot, in memory that the parent creates before forking."""

    def __init__(self) -> None:
        self._map = mmap.mmap(-1, _SLOT_BYTES * _MAX_SLOTS)
        #: The end of the last ring that is in use. Reading an unused page would allocate it.
        self._end = mmap.mmap(-1, _KEY.size)
        self._start = self._pid = 0

    def add_slot(self, number: int) -> None:
        """Include a slot's ring in searches. The parent calls this before it forks the slot."""
        self._start = (number - 1) % _MAX_SLOTS * _SLOT_BYTES
        _KEY.pack_into(self._end, 0, max(_KEY.unpack_from(self._end)[0], self._start + _SLOT_BYTES))

    def record(self, number: int, key: int, state: RedeliveryKind) -> None:
        """Record the state of this slot's delivery with this number."""
        self._pid = self._pid or os.getpid()
        offset = self._start + number % _ENTRIES_PER_SLOT * _ENTRY.size
        if state is RedeliveryKind.HELD:
            # The holder comes first, so that the key never appears with the state of the entry that it replaces.
            _KEY.pack_into(self._map, offset + _KEY.size, self._pid)
            _KEY.pack_into(self._map, offset, key)
        elif _KEY.unpack_from(self._map, offset)[0] == key:
            _KEY.pack_into(self._map, offset + (_KEY.size if state is RedeliveryKind.ACKED else 0), 0)

    def find(self, key: int) -> RedeliveryKind:
        """Return whether a living slot holds a message, or else whether one has acknowledged it."""
        state, offset, wanted = RedeliveryKind.UNKNOWN, -1, _KEY.pack(key)
        while (offset := self._map.find(wanted, offset + 1, _KEY.unpack_from(self._end)[0])) >= 0:
            if offset % _ENTRY.size:
                continue
            if not (pid := _ENTRY.unpack_from(self._map, offset)[1]):
                state = RedeliveryKind.ACKED
            elif _is_alive(pid):
                return RedeliveryKind.HELD
        return state


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True
