"""Access to billiard's termination flag, which has public functions only since billiard 4.3."""

from __future__ import annotations

from typing import Any

from billiard import common

_common: Any = common


def has_received_termination_signal() -> bool:
    """Return whether this pool process is exiting because it received a termination signal."""
    return bool(_common._should_have_exited[0])


def clear_termination_signal_flag() -> None:
    """Reset the flag, which a child process inherits from its parent."""
    _common._should_have_exited[0] = False
