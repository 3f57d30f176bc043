"""Installs pinned npm packages into the environment, for programs and data that are available only there."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

INSTALLS_WITHIN_S = 180


def npm_packages(name: str, *packages: str) -> Path:
    """Return the node_modules/ with these packages, installing them if necessary.

    `name` is the name of their directory, and `packages` have versions, such as "typescript@5.9.3". If the
    installation fails, the test is skipped, or fails in CI.
    """
    folder = Path(sys.prefix) / "npm" / name
    installed = folder / "installed"
    wanted = "\n".join(packages)
    if installed.is_file() and installed.read_text() == wanted:
        return folder / "node_modules"
    trouble = _install(folder, packages)
    if trouble is None:
        # Write this last, so that an interrupted installation is not mistaken for a complete one.
        installed.write_text(wanted)
        return folder / "node_modules"
    if os.environ.get("CI") == "true":
        raise FileNotFoundError(f"{name} cannot be installed: {trouble}")
    pytest.skip(f"{name} cannot be installed: {trouble}")


def _install(folder: Path, packages: tuple[str, ...]) -> str | None:
    """Install the packages, and return the error if that fails."""
    npm = shutil.which("npm")
    if npm is None:
        return "npm is not installed"
    folder.mkdir(parents=True, exist_ok=True)
    command = [
        npm,
        "install",
        "--no-audit",
        "--no-fund",
        "--ignore-scripts",
        "--prefix",
        str(folder),
        *packages,
    ]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=INSTALLS_WITHIN_S)
    except subprocess.TimeoutExpired:
        return f"npm took longer than {INSTALLS_WITHIN_S} s"
    return done.stderr[-300:] if done.returncode else None
