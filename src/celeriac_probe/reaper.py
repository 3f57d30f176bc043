"""The duties of process 1 in a container.

Process 1 inherits every orphan, and must wait for it, or the orphan stays a zombie. A worker cannot wait for any child
that ends, because it would take the exit codes that its pool and its tasks expect. It therefore runs as a child.
"""

import os
import signal
from contextlib import suppress

_STDIN = 0
#: A shell reports this plus the signal's number for a process that a signal has ended.
_SIGNALLED = 128


def continue_in_child() -> None:
    """Fork, and return in the child. The parent forwards signals to it, reaps orphans, and exits with its code."""
    # Linux queues a blocked signal even for process 1, which otherwise gets only those that it handles.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    child = os.fork()
    if child:
        os._exit(_wait_for(child))
    # In its parent's group, the child would get each Ctrl-C twice.
    os.setpgid(0, 0)
    with suppress(OSError):  # There is no terminal.
        os.tcsetpgrp(_STDIN, os.getpid())
    signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _wait_for(child: int) -> int:
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else _SIGNALLED - code
        if pid == 0:
            number = signal.sigwait(signal.valid_signals())
            if number != signal.SIGCHLD:
                os.kill(child, number)
