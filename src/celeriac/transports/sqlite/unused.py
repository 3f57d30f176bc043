"""Warns a sender whose tasks go to a file that no worker has used, although its plan also has a server."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from celeriac.errors import BrokerError
from celeriac.events import emit
from celeriac.transports.sending import OutgoingMessage
from celeriac.transports.sqlite import consumers
from celeriac.transports.sqlite.store import BrokerFileConnection

#: The files that this process has checked, each with an id of the send that came first.
_checked: dict[Path, int] = {}


def warn_if_unused(
    store: BrokerFileConnection, sent: Sequence[OutgoingMessage], server_environments: Sequence[str]
) -> None:
    """Check the file after the first task that this process has stored in it."""
    path = store.location.path
    if path in _checked or not any("task" in (item.message["headers"] or ()) for item in sent):
        return
    # Only one of several threads wins.
    if _checked.setdefault(path, id(sent)) != id(sent):
        return
    # The send has succeeded, so it must not raise an error that would make the caller repeat it.
    with suppress(BrokerError), store.read_connection() as db:
        if not consumers.has_had_worker(db):
            emit("broker", "broker.unused", path=path, environments=" or ".join(server_environments))
