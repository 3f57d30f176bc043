"""The socket through which a parent offers messages to its slots, and the slots report what became of them.

All slots read one end of a datagram socket, so the kernel gives each message to exactly one slot, and only to a free
one. A message is identified by the number of its offer. The kernel writes that number into the slot's `TakenOffers`,
so the parent knows who has the message even if the slot is killed immediately.

A slot that finds the socket empty reports that it is free, and sleeps until the parent wakes it. If the slots waited on
the socket itself, each message would wake all of them.

Only this worker's own processes can reach the socket, so it may carry pickles.
"""

import mmap
import os
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import takewhile

import msgspec

from celeriac.system.private_files import open_anonymous_file

_NUMBER = struct.Struct("=Q")
_PEEK = socket.MSG_PEEK | socket.MSG_DONTWAIT
#: A larger message is passed as a file.
_DATAGRAM_BYTES = 64 * 1024
#: Linux lowers this to `net.core.wmem_max`.
_BUFFER_BYTES = 1024 * 1024
#: This many numbers fit into one datagram.
REPORT_SIZE = 4096
#: The highest prefetch count that AMQP allows.
_MAX_TAKEN = 65_535
#: The bit of a taken number that says that its task has finished.
_FINISHED = 1 << 63


class Report(msgspec.Struct, omit_defaults=True):
    """A slot's report to its parent. Messages are given by the numbers of their offers.

    Attributes:
        slot: The slot's number.
        acked: Messages whose outcomes are stored.
        finished, busy_s: How many messages the slot has handled since it last said so, and the time that they took.
        discarded: Messages that were rejected without requeuing.
        crashed: Messages that must be delivered again, because their tasks have left no outcome.
        requeued: Other messages that must be delivered again.
        returned: Messages whose tasks have not started, and which another slot may take.
        started: Redelivered messages whose tasks are about to start.
        is_free: Whether the slot is going to sleep until the parent has a message for it.
        needs_watching: Whether something in the slot's shared memory cannot wait for the parent's next check.
        needs_receipt: Whether the slot is waiting until the broker knows all that it has reported.
        prefetch_count: The slot's prefetch count, if it has changed. Celery adds one for each task that has to wait.
    """

    slot: int
    acked: Sequence[int] = ()
    finished: int = 0
    busy_s: float = 0.0
    discarded: Sequence[int] = ()
    crashed: Sequence[int] = ()
    requeued: Sequence[int] = ()
    returned: Sequence[int] = ()
    started: Sequence[int] = ()
    is_free: bool = False
    needs_watching: bool = False
    needs_receipt: bool = False
    prefetch_count: int | None = None


_REPORT_DECODER = msgspec.msgpack.Decoder(Report)


class TakenOffers:
    """The numbers of the offers that one slot has taken, in memory that the parent creates before forking.

    A released number stays until its cell is reused. That is harmless, because no two offers have the same number.
    """

    def __init__(self) -> None:
        self._map = mmap.mmap(-1, _MAX_TAKEN * _NUMBER.size)
        self._cells = memoryview(self._map).cast("Q")
        self._free: list[int] = []
        self._cell_of: dict[int, int] = {}
        self._used = 0

    def next_cell(self) -> memoryview | None:
        """Return the memory for the next number, or None if the slot can hold no more messages."""
        if not self._free:
            if self._used == _MAX_TAKEN:
                return None
            self._free.append(self._used)
            self._used += 1
        return self._cells[self._free[-1] : self._free[-1] + 1]

    def keep(self) -> int:
        """Keep the number that has been written to `next_cell`, and return it."""
        cell = self._free.pop()
        self._cell_of[number := self._cells[cell]] = cell
        return number

    def mark_finished(self, number: int) -> None:
        """Record that a message needs only its acknowledgement, and the writes in the slot's journal."""
        if (cell := self._cell_of.get(number)) is not None:
            self._cells[cell] = number | _FINISHED

    def release(self, numbers: Sequence[int]) -> None:
        """Free the cells of messages that have been reported to the parent. Any thread may call this."""
        self._free[:0] = [self._cell_of.pop(number) for number in numbers]

    def take_all(self) -> dict[int, bool]:
        """Remove all numbers, and return whether each is finished. The parent calls this after the slot has exited."""
        cells = list(takewhile(bool, self._cells))
        self._map[: len(cells) * _NUMBER.size] = bytes(len(cells) * _NUMBER.size)
        return {cell & ~_FINISHED: cell > _FINISHED for cell in cells}

    def close(self) -> None:
        self._cells.release()
        self._map.close()


class TaskSocket:
    """Both ends of the socket. The parent creates it before forking."""

    def __init__(self) -> None:
        self.parent_end, self.slot_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        for end in (self.parent_end, self.slot_end):
            # The application may have set a default timeout.
            end.setblocking(True)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        self._buffer = memoryview(bytearray(_DATAGRAM_BYTES))

    # Methods for the parent.

    def offer(self, number: int, content: bytes) -> bool:
        """Offer a message to the slots, and return whether the socket had room for it."""
        try:
            if len(content) <= _DATAGRAM_BYTES:
                self.parent_end.send(_NUMBER.pack(number) + content, socket.MSG_DONTWAIT)
                return True
            with os.fdopen(open_anonymous_file(), "wb") as file:
                file.write(content)
                file.flush()
                rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", file.fileno()))
                self.parent_end.sendmsg([_NUMBER.pack(number)], [rights], socket.MSG_DONTWAIT)
        except OSError:  # The buffer is full, or too many files are open.
            return False
        return True

    def oldest_offer(self) -> int | None:
        """Return the number of the offer that the next slot will take, or None if all have been taken."""
        return self._read_number(_PEEK)

    def withdraw_offers(self) -> list[int]:
        """Take back the offers that no slot has taken, and return their numbers, oldest first."""
        return [number for number in iter(self._read_number, None) if number]

    def _read_number(self, flags: int = socket.MSG_DONTWAIT) -> int | None:
        try:
            return int(_NUMBER.unpack(self.slot_end.recv(_NUMBER.size, flags))[0])
        except BlockingIOError:
            return None

    def read_reports(self) -> Iterator[Report]:
        """Yield the reports that have arrived."""
        while True:
            try:
                content = self.parent_end.recv(_DATAGRAM_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            yield _REPORT_DECODER.decode(content)

    # Methods for a slot.

    def take(self, taken: TakenOffers) -> tuple[int, bytes] | None:
        """Return the number and content of the oldest offer, or None if there is none."""
        if (cell := taken.next_cell()) is None:
            return None
        try:
            size, ancillary, _, _ = self.slot_end.recvmsg_into(
                [cell, self._buffer], socket.CMSG_SPACE(4), socket.MSG_DONTWAIT
            )
        except BlockingIOError:
            return None
        if size > _NUMBER.size:
            return taken.keep(), bytes(self._buffer[: size - _NUMBER.size])
        if not ancillary:
            # The kernel has dropped the file. The parent recovers the message once this process has exited.
            raise SystemExit("a slot has too many open files to receive a message")
        with os.fdopen(struct.unpack("i", ancillary[0][2])[0], "rb") as file:
            file.seek(0)
            return taken.keep(), file.read()

    def report(self, report: Report, *, waits: bool = True) -> None:
        """Send a report. While the parent has many unread ones, either wait or drop it."""
        content = msgspec.msgpack.encode(report)
        if waits:
            self.slot_end.send(content)
        else:
            with suppress(OSError):
                self.slot_end.send(content, socket.MSG_DONTWAIT)
