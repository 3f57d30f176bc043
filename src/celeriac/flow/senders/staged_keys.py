"""Keeps an `ordered` call from overtaking one that the same process has just committed to the outbox."""

from collections import deque

from celeriac.flow.context import FlowContext
from celeriac.message import TaskMessage
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK

#: The relay needs milliseconds, so the earlier keys of a busy process have long been published.
_REMEMBERED = 1000


class StagedKeys:
    """The keys of the ordered calls that this process has recently written to the outbox."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context
        self._keys: deque[str | None] = deque(maxlen=_REMEMBERED)

    def follow_staged_calls(self, message: TaskMessage) -> None:
        """Remember a call that is going to the outbox, or let the relay publish those of its key first."""
        if self._context.plan.outbox_url is None:
            return
        if CURRENT_OUTBOX_BLOCK.get() is not None:
            self._keys.append(message.key)
        elif message.key in self._keys.copy():
            # Only a process that has an outbox loads its database driver.
            from celeriac.publish.outbox.relay import get_relay  # noqa: PLC0415

            get_relay(self._context.app).wait_briefly()
            self._keys = deque((key for key in self._keys.copy() if key != message.key), _REMEMBERED)
