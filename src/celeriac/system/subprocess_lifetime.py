"""Ends the processes that a task has started with `multiprocessing` when the task's own process dies.

An orphan would go on working beside the task's next delivery. A forked one would also keep the broker connection of
its slot open, along with the unacknowledged messages.

A process that is not forked imports this module, so it must stay small.
"""

import multiprocessing
import multiprocessing.util
import os
import signal
import threading
import time
from typing import Any

from celeriac.internals.python import pass_to_subprocesses

_POLL_S = 0.5


def end_subprocesses_with_this_process() -> None:
    """Apply to all that `multiprocessing` starts from now on, with any start method and at any depth."""
    watch = _ParentWatch()
    pass_to_subprocesses("celeriac_parent_watch", watch)
    multiprocessing.util.register_after_fork(watch, _ParentWatch.start_after_fork)


class _ParentWatch:
    """Reaches a subprocess through a fork, or else is pickled with its `Process` object."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _ParentWatch.start_after_unpickling, ()

    def start_after_fork(self) -> None:
        # The handler inherited from the worker may ignore SIGTERM, which would make `Pool.terminate` hang.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        _start_watching()

    @staticmethod
    def start_after_unpickling() -> _ParentWatch:
        _start_watching()
        return _ParentWatch()


def _start_watching() -> None:
    threading.Thread(
        target=_exit_with_parent, args=(os.getppid(),), name="celeriac-parent", daemon=True
    ).start()


def _exit_with_parent(parent_pid: int) -> None:
    # To the system, the parent may be a fork server, which lives as long as its children. `multiprocessing` knows the
    # real one, but takes it for alive while a forked sibling is.
    while os.getppid() == parent_pid:
        parent = multiprocessing.parent_process()  # None until this process has finished starting.
        if parent is not None and not parent.is_alive():
            break
        time.sleep(_POLL_S)
    os._exit(1)
