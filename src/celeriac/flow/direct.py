"""The route of limited tasks if the broker and the coordination store are one Redis database.

The sender attaches a `Gate` to its message, and the broker's send script either reserves its permits and queues it,
or parks it. The script that releases a permit queues the next task. Neither leaves anything for a process to finish.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import cast

from celeriac.compat.python import cached_property
from celeriac.coordination.permits import BrokerPermitStore, GateLimit, ParkedMessage, Permit
from celeriac.flow.context import FlowContext
from celeriac.flow.messages import with_deduplication_key
from celeriac.message import TaskMessage
from celeriac.message.codec import encode_record_ending
from celeriac.transports.registry import driver_of

#: Every release names the lists, so their number is bounded. Tasks of other lists are handed off.
_MAX_READY_LISTS = 16


class DirectRoute:
    """Lets the server move an app's limited tasks between its permit queues and its ready lists."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context
        self._ready_lists: tuple[str, ...] = ()

    @cached_property
    def _is_available(self) -> bool:
        app = self._context.app
        connection = app.connection_for_write()
        return driver_of(connection).can_park(
            connection, str(app.conf.broker_write_url), self._context.plan.coordination
        )

    @property
    def _permits(self) -> BrokerPermitStore:
        return cast("BrokerPermitStore", self._context.permits)

    def accepts(self, message: TaskMessage) -> bool:
        """Return whether a message can have a gate."""
        return self._is_available and not (
            message.exchange  # Its queues depend on the bindings at the time of its release.
            or message.due_at  # A stored ETA is on another clock.
            or message.deferrals  # It may give up a reservation, which releases another task.
            # The send uses up its key, under which a worker of 0.2 could park it again and then lose it.
            or message.is_hand_off
        )

    def attach_gate(self, message: TaskMessage, limits: Sequence[GateLimit]) -> None:
        """Leave a message's limits to the broker."""
        message.gate = self._permits.build_gate(limits, encode_record_ending(with_deduplication_key(message)))

    def note_handed_off(self, messages: Sequence[TaskMessage]) -> None:
        """Remember the broker's lists to which this process has just published released tasks.

        A Redis script may only write to keys that its caller names, and a worker does not know the queue and priority
        of the next task. It therefore publishes the first task of each list itself, and names that list from then on.
        """
        if messages and self._is_available:
            lists = self._context.ready_lists_of([message for message in messages if not message.exchange])
            self._ready_lists = tuple(dict.fromkeys([*lists, *self._ready_lists]))[:_MAX_READY_LISTS]

    def release(self, permits: Sequence[Permit], reserve_for: timedelta) -> list[ParkedMessage]:
        """Release permits, and return the next tasks that the store has not published itself."""
        # Only a hand-off checks whether its task is paused.
        if self._ready_lists and not self._context.steering.has_pauses():
            return self._permits.release_and_publish(permits, reserve_for, self._ready_lists)
        return self._context.permits.release(*permits, reserve_for=reserve_for)
