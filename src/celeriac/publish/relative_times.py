"""Makes the relative times of a call in a transaction, such as a countdown, count from the commit."""

import time
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from datetime import UTC, datetime

from celeriac.message import TaskMessage
from celeriac.message.dependencies import TELL_TASK
from celeriac.message.task import epoch_seconds

#: The header that Celery computes from each relative option.
_HEADERS = {"countdown": "eta", "expires": "expires"}
#: For each such header of the message that is being built, its seconds and their start. Celery passes on only the sum.
_RELATIVE: ContextVar[Mapping[str, tuple[float, float]]] = ContextVar(
    "celeriac-relative-times", default=frozendict()
)
#: Celery reads the clock just after an option has been noted.
_SAME_TIME_S = 1.0


def note_relative_option(option: str, seconds: float) -> None:
    """Record that the next message has a `countdown`, or an `expires` that was given in seconds."""
    _RELATIVE.set({**_RELATIVE.get(), _HEADERS[option]: (seconds, time.time())})


def take_relative_headers(message: TaskMessage) -> Mapping[str, float]:
    """Return the seconds that have been noted for a message's headers. An earlier send may have left other notes."""
    noted = _RELATIVE.get()
    if not noted:
        return {}
    _RELATIVE.set({})
    return {
        name: seconds
        for name, (seconds, start) in noted.items()
        if abs(epoch_seconds(message.headers.get(name)) - start - seconds) < _SAME_TIME_S
    }


def has_relative_times(message: TaskMessage, headers: Mapping[str, float]) -> bool:
    """Return whether a message depends on when it is sent. So do the timeout of a `wait_for`, and an event's time."""
    return bool(headers) or message.until is not None or message.name == TELL_TASK


class RelativeTimes:
    """Encodes a call again with later times, because a signature or encryption may cover them."""

    def __init__(self, headers: Mapping[str, float]) -> None:
        self._headers = headers
        self._called_at = time.time()

    def keep(self, serialized: TaskMessage, encode: Callable[[TaskMessage], None]) -> None:
        """Remember a message whose body can no longer change, and the function that completes its encoding."""
        self._serialized = serialized.copy(relative_times=None)
        self._encode = encode

    def restart(self) -> TaskMessage:
        """Return the encoded message as it would be if the call were made now."""
        message = self._serialized.copy()
        now = time.time()
        for name, seconds in self._headers.items():
            message.headers[name] = datetime.fromtimestamp(now + seconds, UTC).isoformat()
        if message.until is not None:
            message.until += now - self._called_at
        if message.name == TELL_TASK:
            message.sent = now
        self._encode(message)
        return message
