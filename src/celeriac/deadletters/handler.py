"""Sends the task that `[letters].handler` names. Like an errback, it is accepted by a full queue.

Only RabbitMQ refuses it. RabbitMQ can keep it on a detour, but tries that again only every three minutes. So for that
long, a recorder tries again itself, and leaves the letter unacknowledged while it records the next ones.
"""

import time
from collections import deque
from typing import NamedTuple

from kombu.exceptions import OperationalError
from kombu.message import Message
lazy from celery import Celery

from celeriac.errors import BrokerUnavailable, QueueFull
from celeriac.events import emit
from celeriac.message import TaskMessage, wire
from celeriac.records import Letter
from celeriac.runtime import find_runtime

_PATIENCE_S = 180.0
_RETRY_EVERY_S = 2.0
#: Unacknowledged letters count against the recorder's prefetch limit.
_MAX_WAITING = 100


class _Unsent(NamedTuple):
    letter: Letter
    message: Message | None
    added_at: float


class HandlerQueue:
    """Sends the handlers of recorded letters in order, and acknowledges each letter once its handler is accepted."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._unsent: deque[_Unsent] = deque()
        self._retry_at = 0.0

    def add(self, letter: Letter, message: Message | None) -> None:
        """Note a letter whose handler has to be sent, with the message to acknowledge afterwards."""
        # Sending the handler for its own dead letters would loop forever.
        if self._handler not in (None, letter.task) and not (message and self.holds(message)):
            self._unsent.append(_Unsent(letter, message, time.monotonic()))

    def holds(self, message: Message) -> bool:
        """Return whether a message has to wait for its handler."""
        return any(unsent.message is message for unsent in self._unsent)

    def clear(self) -> None:
        """Forget the letters, because their connection has ended and the broker delivers them again."""
        self._unsent.clear()

    def send(self, *, may_wait: bool) -> None:
        """Send the handlers. With `may_wait`, those that find their queue full are left for a later call.

        Raises:
            OperationalError, BrokerUnavailable: If the broker is unavailable.
        """
        while self._unsent:
            letter, message, added_at = self._unsent[0]
            is_accepted = time.monotonic() >= self._retry_at and self._try_to_send(letter, wire.HELD_ONCE)
            if not is_accepted:
                is_patient = len(self._unsent) <= _MAX_WAITING and time.monotonic() < added_at + _PATIENCE_S
                if may_wait and is_patient:
                    return
                if not self._try_to_send(letter, wire.ERRBACK_ONCE):  # The publisher gives this the detour.
                    raise OperationalError(f"the queue of {self._handler} is full")
            self._unsent.popleft()
            if message is not None:
                message.ack()

    @property
    def _handler(self) -> str | None:
        runtime = find_runtime(self._app)
        return None if runtime is None else runtime.plan.letters.handler

    def _try_to_send(self, letter: Letter, key_prefix: str) -> bool:
        """Send a letter's handler, or return False if its queue is full. Most brokers discard a repetition."""
        marks = TaskMessage()
        marks.once = key_prefix + wire.derived_name("handler", letter.id, letter.died_at)
        try:
            self._app.send_task(self._handler, (letter.task_id or "", letter.reason), headers=marks.headers)
        except QueueFull:
            self._retry_at = time.monotonic() + _RETRY_EVERY_S
            return False
        except OperationalError, BrokerUnavailable:
            raise
        except Exception as error:  # Trying again would keep every later letter from being recorded.
            emit("app", "letter.untold", letter=letter.id, handler=self._handler, error=repr(error))
        return True
