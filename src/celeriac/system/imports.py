"""Calls a function once the application has imported a library, which a lazy import delays until its first use."""

import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, override

type Callback = Callable[[ModuleType], None]


def when_imported(name: str, callback: Callback) -> None:
    """Call a function with a module, now if that is loaded, and otherwise as its import ends. This imports nothing."""
    if (module := sys.modules.get(name)) is not None:
        callback(module)
        return
    _FINDER.callbacks.setdefault(name, []).append(callback)
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


class _NotifyingFinder:
    """Lets the other finders find the awaited modules, and wraps their loaders."""

    def __init__(self) -> None:
        self.callbacks: dict[str, list[Callback]] = {}
        self._finding: set[str] = set()

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        # A tracer's finder of this kind asks all finders in turn, including this one.
        if name not in self.callbacks or name in self._finding:
            return None
        self._finding.add(name)
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path)
            spec = next(filter(None, specs), None)
        finally:
            self._finding.discard(name)
        if spec is not None and spec.loader is not None:
            spec.loader = _NotifyingLoader(spec.loader)
        return spec


class _NotifyingLoader(Loader):
    def __init__(self, loader: Loader) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    @override
    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    @override
    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        for callback in _FINDER.callbacks.pop(module.__name__, ()):
            callback(module)


_FINDER = _NotifyingFinder()
