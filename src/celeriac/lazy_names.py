"""Keeps the lazy imports of a module lazy under freezegun.

`freeze_time` reads every attribute that `dir` lists, in every loaded module. That would import most of Celeriac, and
each optional driver that is installed. A module that an application loads therefore hides its unused lazy imports:

    __dir__ = loaded_names(globals())
"""

from collections.abc import Callable
from types import LazyImportType


def loaded_names(namespace: dict[str, object]) -> Callable[[], list[str]]:
    """Return a module's `__dir__`, which omits the lazy imports that have not been used yet."""
    return lambda: [name for name, value in list(namespace.items()) if type(value) is not LazyImportType]
