"""Runs messages that were sent under a task's former name."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from celeriac.tasks.former_names import former_names_of


def add_strategies_for_former_names(app: Any, strategies: dict[str, Any]) -> None:
    """Add a message handler for each former name to a consumer's `strategies`."""
    for former, current in former_names_of(app).items():
        if current in strategies and former not in app.tasks:
            strategies[former] = partial(_rename_and_handle, current, strategies[current])


def _rename_and_handle(name: str, handle: Callable[..., Any], message: Any, body: Any, *args: Any) -> Any:
    if body is None:
        # Copy the headers, because the signed original is kept for dead letters and deferrals.
        message.headers = {**message.headers, "task": name}
    else:  # Protocol 1 has the name in the body.
        body["task"] = name
    return handle(message, body, *args)
