"""A warning when the code that a worker has imported is edited, because the worker keeps running the old code."""

import sys
from pathlib import Path

from celeriac.events import emit
from celeriac.system.loops import BackgroundLoop

_INTERVAL_S = 2.0


def report_edits(folder: Path) -> None:
    """Log the first change to each module of the project in `folder` that this process has imported."""
    folder = folder.absolute()
    # Reading an attribute would load a lazy module.
    names = {
        vars(module).get("__file__") for module in list(sys.modules.values()) if type(module) is type(sys)
    }
    files = [
        Path(name) for name in names if name and name.startswith(str(folder)) and "-packages" not in name
    ]
    # Unlike a watch on the directory, this is not woken by each write to the embedded broker.
    unchanged = {file: _modified_at(file) for file in files if file.is_relative_to(folder)}

    def check() -> None:
        if edited := [file for file, at in unchanged.items() if _modified_at(file) != at]:
            emit("worker", "worker.code_edited", file=min(edited).relative_to(folder))
            for file in edited:
                del unchanged[file]

    BackgroundLoop("edits", check, _INTERVAL_S).start()


def _modified_at(file: Path) -> int | None:
    try:
        return file.stat().st_mtime_ns
    except OSError:
        return None
