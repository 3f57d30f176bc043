"""What a task commonly changes in its process or thread. It is restored after each run."""

import decimal
import inspect
import locale
import os
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from types import CodeType
from typing import override

from celeriac.system.pool_process import SLOT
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


#: Each saves a part of a thread's state, and returns the function that restores it. Frameworks add their own.
THREAD_STATE: list[Callable[[], Restore]] = [_save_decimal_context]
#: The earlier value of each environment variable that the running task has changed.
_changed_variables: dict[str, str | None] = {}
_umask = [0o077]


def save_ambient_state() -> list[Restore]:
    """Return the functions that undo a run's changes. A process's state counts only if the task has it to itself."""
    saved = [save() for save in THREAD_STATE]
    if _has_process_to_itself():
        saved += (_save_directory(), _save_umask(), _save_locale(), _save_environment())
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


def _save_environment() -> Restore:
    if type(os.environ) is os._Environ:
        os.environ.__class__ = _WatchedEnvironment
    _changed_variables.clear()
    return _restore_environment


def _restore_environment() -> None:
    if not _changed_variables:
        return
    changed = _changed_variables.copy()
    for name, value in changed.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    if "TZ" in changed and hasattr(time, "tzset"):
        time.tzset()


class _WatchedEnvironment(os._Environ[str]):
    """Records changes as they are made, because a comparison could not tell which ones a module's import has made."""

    @override
    def __setitem__(self, name: str, value: str) -> None:
        self._record_change(name)
        super().__setitem__(name, value)

    @override
    def __delitem__(self, name: str) -> None:
        self._record_change(name)
        super().__delitem__(name)

    def _record_change(self, name: str) -> None:
        # A module is imported only once, so the later tasks that use it need its variables too.
        if not _is_importing():
            _changed_variables.setdefault(name, self.get(name))


def _is_importing() -> bool:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_filename != "<frozen importlib._bootstrap>":
        frame = frame.f_back
    return frame is not None
