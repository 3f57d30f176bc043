"""Wake-up notifications through named pipes, so that consumers do not have to poll.

Each consumer has a pipe, which is hard-linked into the directory of every queue that it consumes. After a commit, the
sender writes one byte to each pipe in the queue's directory, and removes those that have no reader. A second byte
announces a burst, and consumers that do not know it ignore it.
"""

import errno
import hashlib
import math
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from urllib.parse import quote

from celeriac.system.private_files import make_private_folder
from celeriac.system.waker import EventLoopWaker

_WAKEUP, _BURST = b"!", b"~"
#: A younger pipe or directory may belong to a consumer that is still starting.
_UNUSED_KEPT_S = 60.0


class ConsumerWakeupPipe(EventLoopWaker):
    """The named pipe through which publishers wake one consumer when its queues have new messages."""

    def __init__(self, folder: Path, name: str) -> None:
        #: When the latest announcement of a burst was read, on the monotonic clock.
        self.burst_at = -math.inf
        self._folder = folder
        self._name = name
        self._path = folder / f"{name}.bell"
        self._path.unlink(missing_ok=True)
        os.mkfifo(self._path, 0o600)
        reading = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)
        # Keep a write end open, or the pipe would report end-of-file whenever a sender closes it.
        super().__init__(reading, os.open(self._path, os.O_WRONLY | os.O_NONBLOCK))

    def subscribe(self, queue: str) -> None:
        """Receive notifications for a queue."""
        pipes = _queue_pipe_directory(self._folder, queue)
        pipe = pipes / self._name
        make_private_folder(pipes)
        # This keeps `delete_unused_pipes` from removing an old, empty directory.
        with suppress(OSError):
            os.utime(pipes)
        if not pipe.exists():
            pipe.hardlink_to(self._path)

    def unsubscribe(self, queue: str) -> None:
        """Stop receiving notifications for a queue."""
        (_queue_pipe_directory(self._folder, queue) / self._name).unlink(missing_ok=True)

    def _drain(self) -> bytes:
        signals = super()._drain()
        if _BURST in signals:
            self.burst_at = time.monotonic()
        return signals

    def close(self) -> None:
        super().close()
        for pipe in self._folder.glob(f"q-*/{self._name}"):
            pipe.unlink(missing_ok=True)
        self._path.unlink(missing_ok=True)


def wake_queue_consumers(folder: Path, queues: Iterable[str], *, is_burst: bool = False) -> None:
    """Wake every consumer of these queues."""
    for queue in queues:
        wake_consumers(list_consumer_pipes(folder, queue), is_burst=is_burst)


def list_consumer_pipes(folder: Path, queue: str) -> list[str]:
    """Return the paths of the pipes of a queue's consumers."""
    directory = _queue_pipe_directory(folder, queue)
    try:
        # Building `Path` objects would take longer than writing to the pipes.
        return [f"{directory}/{name}" for name in os.listdir(directory)]  # noqa: PTH208
    except FileNotFoundError:
        return []


def wake_consumers(pipes: Iterable[str], *, is_burst: bool = False) -> None:
    """Wake the consumers that own these pipes."""
    for pipe in pipes:
        _write_wakeup_to_pipe(pipe, _WAKEUP + _BURST if is_burst else _WAKEUP)


def delete_unused_pipes(folder: Path, queues: Iterable[str]) -> None:
    """Delete the pipes of dead consumers, and the empty directories of other queues than these."""
    in_use = {_queue_pipe_directory(folder, queue) for queue in queues}
    before = time.time() - _UNUSED_KEPT_S
    for path in (*folder.glob("*.bell"), *folder.glob("q-*/*"), *folder.glob("q-*")):
        with suppress(OSError):
            if path.stat().st_mtime > before or path in in_use:
                continue
            if path.is_dir():
                path.rmdir()
            else:
                _write_wakeup_to_pipe(str(path), b"")


def _write_wakeup_to_pipe(pipe: str, signal: bytes) -> None:
    try:
        descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    except OSError as error:
        # The pipe has no reader.
        if error.errno == errno.ENXIO:
            Path(pipe).unlink(missing_ok=True)
        elif error.errno != errno.ENOENT:
            raise
        return
    try:
        os.writev(descriptor, [signal])  # eventlet's `os.write` would wait for room.
    except BlockingIOError, BrokenPipeError:
        # The pipe is full of notifications, or has just been closed.
        return
    finally:
        os.close(descriptor)


@lru_cache(maxsize=1000)
def _queue_pipe_directory(folder: Path, queue: str) -> Path:
    name = quote(queue, safe="")
    if len(name) > 200:
        name = hashlib.sha256(queue.encode()).hexdigest()
    return folder / f"q-{name}"
