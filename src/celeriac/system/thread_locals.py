"""Lends the values that one thread has in `threading.local` objects to another."""

import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celeriac.system.forks import ProcessLocal
from celeriac.system.heap import unfrozen, unfrozen_instances

_MISSING = sentinel("_MISSING")


class PrivateLocal(threading.local):
    """Thread-local state that is never lent, because only its own thread can use it."""


def _reference_to(local: threading.local) -> Callable[[], threading.local | None]:
    try:
        return weakref.ref(local)
    except TypeError:  # The class with which gevent replaces it has no weak references.
        return lambda: local


class _KnownLocals:
    """The process's `threading.local` objects. Modules create them, so they are looked for again after an import."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._modules = 0
        self._found: list[Callable[[], Any]] = []

    def find(self) -> list[Any]:
        with self._lock:
            if self._modules != len(sys.modules):
                self._modules = len(sys.modules)
                with unfrozen():
                    found = unfrozen_instances(threading.local)
                self._found = [_reference_to(each) for each in found if not isinstance(each, PrivateLocal)]
        return [each for reference in self._found if (each := reference()) is not None]


_known = ProcessLocal(_KnownLocals)


class ThreadLocals:
    """The thread-local values of the thread that has created this object, including their later changes."""

    def __init__(self) -> None:
        self._values = [(each, each.__dict__) for each in _known.get().find()]

    @contextmanager
    def borrowed(self) -> Iterator[None]:
        """Give the values to the current thread for a block, and pass its changes back."""
        swaps = []
        for local, lenders in self._values:
            visible = local.__dict__
            own = dict(visible)
            lent = dict(lenders)
            visible.clear()
            visible.update(lent)
            swaps.append((visible, own, lent, lenders))
        try:
            yield
        finally:
            for visible, own, lent, lenders in swaps:
                for name in lent.keys() - visible.keys():
                    lenders.pop(name, None)
                for name, value in visible.items():
                    if lent.get(name, _MISSING) is not value:
                        lenders[name] = value
                visible.clear()
                visible.update(own)
