"""What pip runs for ./wheels: it gives the Celeriac of the clone that this project lies in, and keeps its wheel here.

A project that was copied elsewhere installs the wheel that was kept.
"""

import os
import shutil
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
CLONE = HERE.parents[2]
IS_IN_CLONE = (CLONE / "src" / "celeriac" / "__init__.py").is_file()


def get_requires_for_build_wheel(_: Any = None) -> list[str]:
    """Name what builds Celeriac, where it is to be built."""
    return ["hatchling>=1.27"] if IS_IN_CLONE else []


def build_wheel(wheel_directory: str, _: Any = None, __: Any = None) -> str:
    """Put Celeriac's wheel into a folder, and give its name."""
    if IS_IN_CLONE:
        os.chdir(CLONE)
        name = str(import_module("hatchling.build").build_wheel(wheel_directory))
        for older in HERE.glob("celeriac-*.whl"):
            older.unlink()
        shutil.copy(Path(wheel_directory) / name, HERE)
        return name
    kept = sorted(HERE.glob("celeriac-*.whl"))
    if not kept:
        sys.exit(
            f"{HERE} contains no Celeriac wheel, and this project is not inside a Celeriac checkout.\n"
            f"  fix: pip wheel --no-deps --wheel-dir {HERE} FOLDER_OF_THE_CLONE"
        )
    shutil.copy(kept[-1], wheel_directory)
    return kept[-1].name
