"""What a task commonly changes in its process or thread. It is restored after each run."""

import asyncio
import decimal
import locale
import os
import signal
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from types import CodeType

from celeriac.system.pool_process import SLOT
from celeriac.system.task_context import note_variables_of_function
from celeriac.system.threads import is_main_thread

type Restore = Callable[[], None]


def _has_process_to_itself() -> bool:
    return SLOT.is_pool_process and is_main_thread()


def _save_decimal_context() -> Restore:
    # A module may hold this object, and change it during the run.
    context = decimal.getcontext()
    saved = context.copy()
    if not _has_process_to_itself():
        decimal.setcontext(context.copy())  # Concurrent tasks may have inherited the same one.
    modules = len(sys.modules)

    def restore() -> None:
        is_changed = len(sys.modules) > modules and _settings_of(decimal.getcontext()) != _settings_of(saved)
        if is_changed and _may_come_from_import(modules, "getcontext", "setcontext"):
            return
        context.prec = saved.prec
        context.rounding = saved.rounding
        context.Emin = saved.Emin
        context.Emax = saved.Emax
        context.capitals = saved.capitals
        context.clamp = saved.clamp
        context.traps = saved.traps
        context.flags = saved.flags
        decimal.setcontext(context)

    return restore


def _settings_of(context: decimal.Context) -> object:
    return context.prec, context.rounding, context.Emin, context.Emax, dict(context.traps)


def _may_come_from_import(earlier_modules: int, *setters: str) -> bool:
    """Return whether a module that the run has imported calls one of these functions.

    A module is imported only once, so the later tasks that use it need what it has set.
    """
    for name, module in list(sys.modules.items())[earlier_modules:]:
        if name.partition(".")[0] in {*sys.stdlib_module_names, "celeriac"}:
            continue
        with suppress(Exception):  # A module can have any loader, or none.
            if _uses_name(module.__spec__.loader.get_code(name), setters):  # type: ignore[union-attr]
                return True
    return False


def _uses_name(code: CodeType, names: Collection[str]) -> bool:
    inner = (each for each in code.co_consts if isinstance(each, CodeType))
    return any(name in code.co_names for name in names) or any(_uses_name(each, names) for each in inner)


def _save_event_loop() -> Restore:
    saved = _current_event_loop()

    def restore() -> None:
        loop = _current_event_loop()
        if loop is not None and loop.is_closed():
            asyncio.set_event_loop(None if saved is None or saved.is_closed() else saved)

    return restore


def _current_event_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_event_loop()
    except RuntimeError:
        return None


#: Each saves a part of a thread's state, and returns the function that restores it. Frameworks add their own.
THREAD_STATE: list[Callable[[], Restore]] = [
    _save_decimal_context,
    _save_event_loop,
    note_variables_of_function,
]
_umask = [0o077]


def save_ambient_state() -> list[Restore]:
    """Return the functions that undo a run's changes. A process's state counts only if the task has it to itself."""
    saved = [save() for save in THREAD_STATE]
    if _has_process_to_itself():
        saved += (_save_directory(), _save_umask(), _save_locale(), _save_alarm())
    return saved


def _save_directory() -> Restore:
    try:
        directory = os.getcwd()  # noqa: PTH109 - every task pays for this
    except OSError:  # A deploy has deleted it.
        return lambda: None

    def restore() -> None:
        try:
            if os.getcwd() == directory:  # noqa: PTH109
                return
        except OSError:
            pass  # The task has deleted the one that it changed to.
        with suppress(OSError):
            os.chdir(directory)

    return restore


def _save_umask() -> Restore:
    # Reading the mask also sets it, for all threads. The previous run's is nearly always the current one.
    mask = os.umask(_umask[0])
    if mask != _umask[0]:
        os.umask(mask)
        _umask[0] = mask
    modules = len(sys.modules)

    def restore() -> None:
        changed = os.umask(mask)
        if changed != mask and _may_come_from_import(modules, "umask"):
            os.umask(changed)

    return restore


def _save_locale() -> Restore:
    name = locale.setlocale(locale.LC_ALL)
    modules = len(sys.modules)

    def restore() -> None:
        if locale.setlocale(locale.LC_ALL) != name and not _may_come_from_import(modules, "setlocale"):
            locale.setlocale(locale.LC_ALL, name)

    return restore


def _save_alarm() -> Restore:
    had_alarm = signal.getitimer(signal.ITIMER_REAL)[0]

    def restore() -> None:
        left_s, interval_s = signal.getitimer(signal.ITIMER_REAL)
        # A timer that repeats serves the whole process, as a profiler's does.
        if left_s and not (had_alarm or interval_s):
            signal.alarm(0)

    return restore
