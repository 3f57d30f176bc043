"""The child's end of the socket that connects it to the supervisor.

The child writes "ready" to the socket once it has started. If the supervisor dies, even by SIGKILL, the kernel closes
the other end. The child then sends itself SIGTERM, and kills its process group after the grace period.
"""

import contextlib
import os
import signal
import socket
import sys
import threading
import time
from typing import NoReturn

#: The supervisor sets this variable to "<file descriptor>:<grace period in seconds>".
VARIABLE = "CELERIAC_LIFELINE"

#: The socket, if there is one, with the value of the variable.
_sockets: dict[socket.socket, str] = {}

# gevent and eventlet patch `time.sleep` later. The watcher is a real thread and needs the original.
_sleep = time.sleep


def start_supervisor_death_watcher() -> bool:
    """Start a thread that stops this process if its supervisor dies. Return False if it has no supervisor."""
    setting = os.environ.pop(VARIABLE, None)  # removed, so that subprocesses of tasks do not inherit it
    if setting is None:
        return False
    descriptor, grace_s = setting.split(":")
    link_socket = socket.socket(fileno=int(descriptor))
    link_socket.set_inheritable(False)
    _sockets[link_socket] = setting
    arguments = (link_socket.fileno(), float(grace_s), threading.main_thread().ident)
    threading.Thread(target=_stop_when_supervisor_dies, args=arguments, daemon=True, name="lifeline").start()
    return True


def is_supervised() -> bool:
    """Return whether `celeriac up` started this process."""
    return bool(_sockets)


def restart_process() -> NoReturn:
    """Run this process's command again, with the same process id and the same supervisor."""
    for link_socket, setting in _sockets.items():
        link_socket.set_inheritable(True)
        os.environ[VARIABLE] = setting
    sys.stdout.flush()
    sys.stderr.flush()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - this process's own command


def notify_ready() -> None:
    """Notify `celeriac up` or systemd, if either started this process, that it is ready."""
    _notify_systemd(b"READY=1")
    for link_socket in _sockets:
        try:
            os.write(link_socket.fileno(), b"ready\n")
        except OSError:
            return  # the supervisor has died, which the watcher thread handles


def _notify_systemd(state: bytes) -> None:
    """Send a state to the notification socket of a `Type=notify` unit. See sd_notify(3)."""
    address = os.environ.pop("NOTIFY_SOCKET", None)  # subprocesses of tasks must not notify systemd
    if not address:
        return
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link_socket:
        link_socket.connect(address.replace("@", "\0", 1) if address.startswith("@") else address)
        link_socket.send(state)


def _stop_when_supervisor_dies(descriptor: int, grace_s: float, main: int | None) -> None:
    try:
        while os.read(descriptor, 64):
            pass
    except OSError:
        pass  # a connection reset also means that the supervisor has died
    if main is not None:
        signal.pthread_kill(main, signal.SIGTERM)
    _sleep(grace_s)
    if os.getpgid(0) == os.getpid():
        os.killpg(0, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)
