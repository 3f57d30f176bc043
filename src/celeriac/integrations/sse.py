"""A task's stream in the format of Server-Sent Events, for any web framework."""

import dataclasses
import json
import math
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing, suppress
from enum import Enum
from typing import Any
from urllib.parse import parse_qs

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

    def __init__(self, task_id: str, last_event_id: str, app: Celery | None, query: str = "") -> None:
        # A new `EventSource` cannot send the header. When it reconnects, the header is the later of the two.
        last_event_id = last_event_id or parse_qs(query).get("last_event_id", [""])[0]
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

    async def achunks(self) -> AsyncGenerator[bytes]:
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
    return f"id: {event_id}\nevent: {name}\ndata: {json.dumps(_to_json(event.value))}\n\n".encode()


def _to_json(value: Any) -> object:  # noqa: PLR0911 - one for each kind of value
    """Convert any value to one that `JSON.parse` accepts. An error would keep the browser from ever getting past it."""
    if value is None or type(value) in (str, int, bool):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        pairs = ((_to_json(key), _to_json(item)) for key, item in value.items())
        return {key if isinstance(key, str) else json.dumps(key): item for key, item in pairs}
    if isinstance(value, list | tuple | set | frozenset):
        return [_to_json(item) for item in value]
    if dataclasses.is_dataclass(value):
        return {field.name: _to_json(getattr(value, field.name, None)) for field in dataclasses.fields(value)}
    if hasattr(value, "model_dump"):
        with suppress(Exception):  # Bytes that are not text, or an error of the model's own serializer.
            return _to_json(value.model_dump(mode="json"))
        return _to_json(dict(value))
    if isinstance(value, Enum):
        return _to_json(value.value)
    with suppress(TypeError, ValueError):
        return _to_json(msgspec.to_builtins(value, enc_hook=str))
    return str(value)
