"""A pipe with which any thread or signal handler can wake an event loop.

It uses `os.writev` and `os.readv`, because eventlet replaces `os.write` and `os.read` with functions that wait.
"""

import os
import socket

from celeriac.system.posix import IS_POSIX

_NEW_WORK, _NO_NEW_WORK = b"!", b"."
_READ_BYTES = 4096


class EventLoopWaker:
    """A pipe that wakes an event loop from another thread. It stays readable from `wake` until `clear`.

    A new pipe is created unless the caller passes both ends of a non-blocking one.
    """

    def __init__(self, reading: int | None = None, writing: int | None = None) -> None:
        #: Windows can only wait for sockets, and cannot use them as files.
        self._sockets = None if IS_POSIX else socket.socketpair()
        if self._sockets:
            reading, writing = (end.fileno() for end in self._sockets)
            for end in self._sockets:
                end.setblocking(False)
        elif reading is None or writing is None:
            reading, writing = os.pipe()
            os.set_blocking(reading, False)
            os.set_blocking(writing, False)
        self._reading, self._writing = reading, writing
        #: Whether this process has signalled new work since the last `clear`.
        self._is_signalled = False

    def fileno(self) -> int:
        return self._reading

    def wake(self, *, is_news: bool = True) -> None:
        """Wake the event loop. If `is_news` is true, the loop also fetches messages from the broker."""
        if self._is_signalled:
            # Skip redundant writes. Each one releases the GIL, which is costly when hundreds of tasks finish at once.
            return
        self._is_signalled = is_news
        signal = _NEW_WORK if is_news else _NO_NEW_WORK
        try:
            if self._sockets:
                self._sockets[1].send(signal)
            else:
                os.writev(self._writing, [signal])
        except OSError:  # The pipe is already full, or has just been closed.
            return

    def clear(self) -> bool:
        """Drain the pipe, and return whether new work was signalled. Fetch after calling this, not before."""
        is_news = _NEW_WORK in self._drain()
        # Reset the flag last. A caller that skipped its write is then covered by the fetch that follows.
        self._is_signalled = False
        return is_news

    def _drain(self) -> bytes:
        signals = b""
        try:
            while len(woken := self._read()) == _READ_BYTES:
                signals += woken
        except BlockingIOError:
            return signals
        return signals + woken

    def _read(self) -> bytes:
        if self._sockets:
            return self._sockets[0].recv(_READ_BYTES)
        buffer = bytearray(_READ_BYTES)
        count = os.readv(self._reading, [buffer])
        return bytes(buffer[:count])

    def close(self) -> None:
        if self._sockets:
            for end in self._sockets:
                end.close()
        else:
            os.close(self._reading)
            os.close(self._writing)
