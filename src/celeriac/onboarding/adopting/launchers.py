"""Detection of launchers: Python programs, such as `nautobot-server`, that do their own setup and then run Celery."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from importlib.metadata import entry_points

#: Python programs that start Celery in a new process without preparing the app.
_RUNNERS = frozenset(
    {"celery", "hatch", "pdm", "pipenv", "pipx", "poetry", "uv", "uvx", "watchfiles", "watchmedo"}
)
_PYTHON = re.compile(r"python[0-9.]*")
#: `ExecStart=`, a Makefile or systemd prefix, and a directory, which may all precede a program's name.
_BEFORE_NAME = re.compile(r"(?:ExecStart=|command=)?[@+-]?(?:\S*/)?")


def find_program_that_wraps_celery(words: Sequence[str]) -> str | None:
    """Return the Python program that wraps `celery` in a command, given the preceding words, or None."""
    names = [_BEFORE_NAME.sub("", word, count=1) for word in words]
    for index, name in enumerate(names):
        if name in _RUNNERS:
            continue
        is_module = index >= 2 and words[index - 1] == "-m" and _PYTHON.fullmatch(names[index - 2])
        is_script = name.endswith(".py") and not {"*", "="} & set(words[index])
        # The value of an option, as in `uv run --with flask`, is not a program.
        is_value = index > 0 and words[index - 1].startswith("-") and words[index - 1] != "--"
        if is_module or is_script or (not is_value and name in _installed_console_script_names()):
            return name
    return None


@cache
def _installed_console_script_names() -> frozenset[str]:
    return frozenset(entry_points(group="console_scripts").names)
