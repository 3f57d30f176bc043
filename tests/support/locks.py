"""A semaphore made of file locks, as an independent check on Celeriac's concurrency limits."""

import fcntl
import os
import sys
import time
from pathlib import Path


class Locked:
    """Locks one of a limit's files. If none is free, it writes to the file `broken` and exits the process.

    The kernel releases a dead process's lock immediately, whereas a permit is released only when its lease expires.
    A permit without a free file therefore means that the limit was exceeded.
    """

    def __init__(self, folder: Path, limit: str, most: int) -> None:
        self._paths = [folder / f"lock-{limit}-{each}" for each in range(most)]
        self._broken = folder / "broken"

    def __enter__(self) -> None:
        for path in self._paths:
            self._file = os.open(path, os.O_CREAT | os.O_RDWR)
            try:
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                os.close(self._file)
            else:
                return
        self._broken.write_text(f"{time.time()}: {os.getpid()} had no file left of {self._paths[0]}")
        sys.exit(1)

    def __exit__(self, *_: object) -> None:
        os.close(self._file)
