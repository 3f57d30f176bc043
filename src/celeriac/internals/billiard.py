"""Wrappers for billiard's private API."""

import multiprocessing.process
from typing import Any

from billiard import common
from billiard.process import BaseProcess

#: The termination flag has public functions only since billiard 4.3.
_common: Any = common


def has_received_termination_signal() -> bool:
    """Return whether this pool process is exiting because it received a termination signal."""
    return bool(_common._should_have_exited[0])


def clear_termination_signal_flag() -> None:
    """Reset the flag, which a child process inherits from its parent."""
    _common._should_have_exited[0] = False


def convert_authkey_to_stdlib_class(process: BaseProcess) -> None:
    """Replace billiard's key class, which the "spawn" and "forkserver" methods of `multiprocessing` cannot pickle."""
    standard_module: Any = multiprocessing.process
    process._config["authkey"] = standard_module.AuthenticationString(process.authkey)
