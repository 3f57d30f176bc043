"""Recognizes a process that unittest or Django's `test` command is running. Unlike pytest, they load no plugins."""

import sys
import traceback
from pathlib import Path
from types import FrameType

#: A runner is in one of these modules whenever it imports or runs a test.
_RUNNER_MODULES = ("unittest.main", "unittest.loader", "unittest.suite", "django.test.runner")
_DJANGO_PROGRAMS = ("manage.py", "django-admin")


def find_test_root() -> Path | None:
    """Return the directory of the project whose tests this process runs, or None if it is no test runner."""
    # An app can be set up in another thread than the runner's, such as that of a live server.
    frames = [
        frame for innermost in sys._current_frames().values() for frame, _ in traceback.walk_stack(innermost)
    ]
    modules = {frame.f_globals.get("__name__") for frame in frames}
    program = Path(sys.argv[0] if sys.argv else "")
    is_django_command = program.name in _DJANGO_PROGRAMS or "django.core.management" in modules
    if is_django_command and sys.argv[1:2] == ["test"]:
        return program.absolute().parent if program.name == "manage.py" else Path.cwd()
    if not modules.isdisjoint(_RUNNER_MODULES) or any(map(_is_test_script, frames)):
        return Path.cwd()
    return None


def _is_test_script(frame: FrameType) -> bool:
    """Return whether a frame is the top level of a script that will define a `TestCase` and call `unittest.main`."""
    if frame.f_globals.get("__name__") != "__main__" or frame.f_code.co_name != "<module>":
        return False
    names = frame.f_code.co_names
    return "unittest" in names and "main" in names and any(name.endswith("TestCase") for name in names)
