"""Checks for whether the process that holds a lease or a claim is still running."""

from __future__ import annotations

import os
import socket

from celeriac.system.posix import IS_POSIX


def process_may_be_alive(host: str, pid: int) -> bool:
    """Return False if the process is known to have exited. A process on another host is assumed to be running."""
    if host != socket.gethostname():
        return True
    if pid <= 0:
        return False
    if not IS_POSIX:
        import psutil  # noqa: PLC0415 - slow to import

        # On Windows, signal 0 is Ctrl-C.
        return bool(psutil.pid_exists(pid))  # type: ignore[no-untyped-call]
    try:
        os.kill(pid, 0)
    except PermissionError:
        return True
    except (ProcessLookupError, OverflowError):
        return False
    return True


def lease_holder_may_be_alive(holder: str) -> bool:
    """Apply `process_may_be_alive` to a holder id of the form "host:pid:…".

    An id without a pid is assumed to be running.
    """
    host, pid, *_ = (*holder.split(":"), "")
    return not pid.isdigit() or process_may_be_alive(host, int(pid))
