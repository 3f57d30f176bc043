"""Clocks for timestamps and for durations, and the identifier of the current boot."""

import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
lazy import ctypes

from celeriac.lazy_names import loaded_names

__dir__ = loaded_names(globals())


@dataclass(slots=True, eq=False)
class Clock:
    """The machine's two clocks. They are passed as an argument so that tests can control them.

    Attributes:
        wall: Returns seconds since the epoch. This clock can jump.
        steady: Returns monotonic seconds since boot, which all processes on the machine share.
        skip: Moves both clocks forward by some seconds. Only a simulated clock has it, and nothing sleeps on that.
    """

    wall: Callable[[], float] = time.time
    steady: Callable[[], float] = time.monotonic
    skip: Callable[[float], None] | None = None


#: `celeriac.testing` replaces its functions for the duration of a test.
SYSTEM = Clock()


@lru_cache(maxsize=1)
def boot_id() -> str:
    """Return an identifier of the current boot. Monotonic times are only comparable within one boot."""
    try:
        if sys.platform == "darwin":
            return _macos_boot_id()
        else:  # noqa: RET505 - mypy only skips the other platform's code in an explicit branch
            return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        import psutil  # noqa: PLC0415 - slow to import, and rarely needed

        # Wall time minus monotonic time is no substitute, because it grows whenever the machine sleeps.
        boot_time: Callable[[], float] = psutil.boot_time
        return f"{boot_time():.0f}"


def _macos_boot_id() -> str:
    value = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(len(value))
    sysctl = ctypes.CDLL(None, use_errno=True).sysctlbyname
    if sysctl(b"kern.bootsessionuuid", value, ctypes.byref(size), None, ctypes.c_size_t(0)):
        raise OSError(ctypes.get_errno(), "cannot read kern.bootsessionuuid")
    return value.value.decode()
