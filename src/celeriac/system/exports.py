"""Lazy exports, with which importing one module of a package does not import the others."""

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any


def lazy_exports(package: str, *modules: str) -> Callable[[str], Any]:
    """Return a package's `__getattr__`, which imports `modules` in order until one has a name of its `__all__`."""

    def get_attribute(name: str) -> Any:
        namespace = vars(sys.modules[package])
        if name in namespace["__all__"]:
            for path in modules:
                module = import_module(path, package)
                if hasattr(module, name):
                    return namespace.setdefault(name, getattr(module, name))
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return get_attribute
