"""Byte containers that a slot writes and its parent reads, without either waiting for the other.

The parent creates them before forking. Only this worker's own processes can reach them, so they may hold pickles.
"""

import mmap
import os
import struct
import threading

from celeriac.system.private_files import open_anonymous_file

_LENGTH = struct.Struct("=Q")
#: A value up to this size is copied into mapped memory, which needs no system call.
_MAPPED_BYTES = 64 * 1024
_POSITIONS_BYTES = 16
_WRITTEN, _READ = 0, 1


class SharedValue:
    """One value of any size. The reader must know by other means that the value is not being replaced."""

    def __init__(self) -> None:
        self._file = open_anonymous_file()
        os.ftruncate(self._file, _MAPPED_BYTES)
        self._map = mmap.mmap(self._file, _MAPPED_BYTES)

    def write(self, value: bytes) -> None:
        """Replace the value."""
        end = _LENGTH.size + len(value)
        if end <= _MAPPED_BYTES:
            self._map[_LENGTH.size : end] = value
        else:
            os.pwrite(self._file, value, _LENGTH.size)
        _LENGTH.pack_into(self._map, 0, len(value))

    def read(self) -> bytes:
        """Return the value, which is empty until the first write."""
        return os.pread(self._file, _LENGTH.unpack_from(self._map)[0], _LENGTH.size)

    def close(self) -> None:
        self._map.close()
        os.close(self._file)


class SharedQueue:
    """A ring buffer from the threads of one process to one thread of another. Its content survives the writer."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._map = mmap.mmap(-1, _POSITIONS_BYTES + size)
        # The total numbers of bytes. Unlike `struct.pack_into`, this view stores a number in one instruction.
        self._positions = memoryview(self._map)[:_POSITIONS_BYTES].cast("Q")
        self._write_lock = threading.Lock()

    def put(self, value: bytes) -> bool:
        """Append a value, and return whether there was room for it."""
        record = _LENGTH.pack(len(value)) + value
        with self._write_lock:
            written = self._positions[_WRITTEN]
            if written + len(record) - self._positions[_READ] > self.size:
                return False
            start = written % self.size
            head = min(len(record), self.size - start)
            self._map[_POSITIONS_BYTES + start : _POSITIONS_BYTES + start + head] = record[:head]
            if head < len(record):
                self._map[_POSITIONS_BYTES : _POSITIONS_BYTES + len(record) - head] = record[head:]
            self._positions[_WRITTEN] = written + len(record)
        return True

    @property
    def position(self) -> int:
        """The position after the newest value."""
        return self._positions[_WRITTEN]

    def discard_until(self, position: int) -> None:
        """Remove the values before a position. The writer may do that while there is no reader."""
        self._positions[_READ] = position

    def take_all(self) -> list[bytes]:
        """Remove and return all values, oldest first."""
        read, written = self._positions[_READ], self._positions[_WRITTEN]
        if read == written:
            return []
        start = _POSITIONS_BYTES + read % self.size
        records = self._map[start : start + written - read]
        records += self._map[_POSITIONS_BYTES : _POSITIONS_BYTES + written - read - len(records)]
        self._positions[_READ] = written
        values, position = [], 0
        while position < len(records):
            start = position + _LENGTH.size
            position = start + _LENGTH.unpack_from(records, position)[0]
            values.append(records[start:position])
        return values

    def close(self) -> None:
        self._positions.release()
        self._map.close()
