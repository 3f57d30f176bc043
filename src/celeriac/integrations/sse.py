"""A task's stream in the format of Server-Sent Events, for any web framework."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from typing import Any

import msgspec
from celery import Celery

from celeriac.app.streams import read_stream
from celeriac.errors import IntegrationError, StreamTimeout
from celeriac.streams.reading import StreamEvent

HEADERS = {
    "content-type": "text/event-stream",
    "cache-control": "no-store, no-transform",
    "x-accel-buffering": "no",
}
#: A comment at this interval keeps proxies from closing the response, and reveals a client that has left.
_KEEP_ALIVE_S = 15.0
_OPENING, _KEEP_ALIVE = b"retry: 1000\n\n", b":\n\n"
#: The id of the last event. A browser reconnects after every response, until it gets status 204.
_ENDED = "end"


class EventStream:
    """The status and the body of one response."""

    def __init__(self, task_id: str, last_event_id: str, app: Celery | None) -> None:
        after, self.status, self._opening = 0, 200, _OPENING
        if last_event_id == _ENDED:
            self.status, self._opening = 204, b""
        elif last_event_id.isascii() and last_event_id.isdigit() and len(last_event_id) < 16:
            after = int(last_event_id)
        elif last_event_id:
            error = IntegrationError(
                "WEB-080",
                "Last-Event-ID is not an offset.",
                fix="send the id of an event, or omit the header",
            )
            self.status, self._opening = 400, str(error).encode()
        self._reader = read_stream(task_id, after=after, timeout=_KEEP_ALIVE_S, app=app)

    def chunks(self) -> Iterator[bytes]:
        """Yield the body, blocking between events."""
        yield self._opening
        while self.status == 200:
            try:
                yield from map(_format_event, self._reader.events())
            except StreamTimeout:
                yield _KEEP_ALIVE
            else:
                return

    async def achunks(self) -> AsyncGenerator[bytes, None]:
        """Yield the body in an event loop."""
        yield self._opening
        while self.status == 200:
            try:
                async with aclosing(self._reader.aevents()) as events:
                    async for event in events:
                        yield _format_event(event)
            except StreamTimeout:
                yield _KEEP_ALIVE
            else:
                return


def _format_event(event: StreamEvent) -> bytes:
    event_id = _ENDED if event.kind in ("succeeded", "failed", "revoked") else event.offset
    name = "message" if event.kind == "value" else event.kind
    data = json.dumps(msgspec.to_builtins(event.value, enc_hook=_to_plain_data, str_keys=True))
    return f"id: {event_id}\nevent: {name}\ndata: {data}\n\n".encode()


def _to_plain_data(value: Any) -> Any:
    return value.model_dump(mode="json") if hasattr(value, "model_dump") else str(value)
