"""Child processes that run in their own session, so that each can be killed together with its descendants."""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

#: Set by `celeriac up` for workers that it does not restart when their code is edited.
REPORT_EDITS_VARIABLE = "CELERIAC_REPORT_EDITS"


def celeriac_command_line(*arguments: str) -> list[str]:
    """Return the command line that runs `celeriac` with this interpreter, regardless of PATH."""
    return [sys.executable, "-m", "celeriac", *arguments]


def popen_options_for_detached_child(
    folder: Path | str, environ: Mapping[str, str], output: Any, *descriptors: int
) -> dict[str, Any]:
    """Return the `subprocess.Popen` or asyncio options for a detached child.

    Args:
        folder: The working directory.
        environ: The complete environment.
        output: Receives both stdout and stderr.
        *descriptors: The only other file descriptors that the child inherits.
    """
    return {
        "cwd": folder,
        "env": dict(environ),
        "stdin": subprocess.DEVNULL,
        "stdout": output,
        "stderr": subprocess.STDOUT,
        "pass_fds": descriptors,
        "start_new_session": True,
    }


def kill_process_group(pid: int) -> None:
    """Kill a child and its whole process group."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
