"""The broker of inline tests on Windows, where the SQLite broker does not run."""

import time
from collections.abc import Sequence
from queue import Empty
from typing import Any, override

from kombu.transport import TRANSPORT_ALIASES, memory, virtual

from celeriac.message import TaskMessage

URL = "celeriac-inline://"

# kombu finds the transport for a URL scheme only through this table.
TRANSPORT_ALIASES.setdefault("celeriac-inline", f"{__name__}:Transport")


class Channel(memory.Channel):
    """A channel to this process's in-memory queues, which deliver a message once it is due."""

    queues: dict[str, Any] = {}  # noqa: RUF012 - kombu's own declares it so

    def next_fetch_time(self, queues: Sequence[str]) -> float | None:
        """Return the present time if one of the queues has a ready message, or else when the first is due."""
        due_times = [_due_at(payload) for queue in queues for payload in self._payloads_in(queue)]
        return max(min(due_times), time.time()) if due_times else None

    @override
    def _get(self, queue: str, timeout: float | None = None) -> Any:
        payloads = self._payloads_in(queue)
        for position, payload in enumerate(payloads):
            if _due_at(payload) <= time.time():
                del payloads[position]
                return payload
        raise Empty

    def _payloads_in(self, queue: str) -> Any:
        return self.queues[queue].queue if queue in self.queues else ()

    @override
    def close(self) -> None:
        """Close the channel without emptying the queues."""
        virtual.Channel.close(self)


class Transport(memory.Transport):
    """The transport of `celeriac-inline://`."""

    Channel = Channel
    global_state = virtual.BrokerState()
    driver_name = "celeriac-inline"


def clear() -> None:
    """Delete all in-memory queues and bindings."""
    Channel.queues.clear()
    Transport.global_state.clear()


def _due_at(payload: dict[str, Any]) -> float:
    message = TaskMessage(headers=payload["headers"])
    return 0.0 if message.is_dead_letter else message.due_at or 0.0
