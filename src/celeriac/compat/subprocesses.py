"""Private names of billiard's process objects, which the standard library's `multiprocessing` also reads."""

from __future__ import annotations

import multiprocessing.process
from typing import Any


def convert_authkey_to_stdlib_class(process: Any) -> None:
    """Replace billiard's key class, which the "spawn" and "forkserver" methods of `multiprocessing` cannot pickle."""
    standard_module: Any = multiprocessing.process
    process._config["authkey"] = standard_module.AuthenticationString(process.authkey)
