"""Finds and installs the external programs with which tests check rendered files."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

#: The directory of this environment's programs.
_HERE = Path(sys.executable).parent

#: Environment variables that make promtool spend less CPU time on garbage collection.
FRUGAL_GO = {"GOGC": "400", "GOMAXPROCS": "1"}


def needed(program: str) -> str:
    """Return the path of a program in this environment or on the host.

    If it is not installed, the test is skipped, or fails in CI.
    """
    found = shutil.which(program, path=os.pathsep.join([str(_HERE), os.environ.get("PATH", os.defpath)]))
    if found is not None:
        return found
    if os.environ.get("CI") == "true":
        raise FileNotFoundError(f"{program} is not installed: run scripts/install-servers")
    pytest.skip(f"{program} is not installed")


def pip_install(*arguments: str, python: str = sys.executable) -> None:
    """Run `pip install` for `python` with these arguments. If that fails, the test is skipped, or fails in CI."""
    command = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", *arguments)
    # These may differ from the locked versions.
    environ = {name: value for name, value in os.environ.items() if name != "PIP_CONSTRAINT"}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environ)
    if done.returncode and os.environ.get("CI") == "true":
        raise RuntimeError(done.stderr)
    if done.returncode:
        pytest.skip(f"pip install {' '.join(arguments)}: {done.stderr.strip()[-300:]}")
