"""Notification of changes to a Celery app's settings. Celery's own observers see only `conf.update()`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


class ChangeNotifyingDict(dict[str, Any]):
    """A dict that calls a function after items are set. Its copies and pickles are plain dicts."""

    def __init__(self, items: Any = (), on_change: Callable[[], None] = lambda: None) -> None:
        super().__init__(items)
        self._on_change = on_change

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        self._on_change()

    def update(self, *args: Any, **kwargs: Any) -> None:
        super().update(*args, **kwargs)
        self._on_change()

    def setdefault(self, key: str, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def __reduce__(self) -> tuple[type[dict[str, Any]], tuple[Mapping[str, Any]]]:
        return dict, (dict(self),)


def call_on_setting_change(conf: Any, on_change: Callable[[], None]) -> None:
    """Call a function after each assignment to the settings of a configured app."""
    # An assignment to `conf.changes` would create a setting of that name.
    conf.maps[0] = vars(conf)["changes"] = ChangeNotifyingDict(conf.changes, on_change)
