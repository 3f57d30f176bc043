"""Releases the calls that open circuit breakers have refused.

Each breaker has a permit queue with a capacity of zero, in which those calls are parked. After each cool-down, the
sweeper releases one of them as the probe. Whoever closes the breaker releases the others. If that process dies or
belongs to another plan, the sweeper finds the breaker closed.

A released call may never probe, because it is paused, its queue has no worker, or the breaker has been removed from its
task. If no probe starts for a minute, all calls are released. Those that the breaker still refuses are parked again.
"""

from datetime import timedelta

from celeriac.coordination.permits import MAX_HANDOFFS, UNLIMITED, ParkedMessage
from celeriac.flow.context import FlowContext
from celeriac.flow.messages import decode_stored_message
from celeriac.flow.permits.dispatcher import PermitDispatcher
from celeriac.flow.throttling.breaker import SharedBreaker
from celeriac.flow.throttling.breaker_index import BreakerIndex
from celeriac.plan import Breaker

#: A probe's time limit is still running, so the rest of a large backlog is left to the next sweep.
_ROUNDS = 10
_PROBE_PATIENCE = timedelta(minutes=1)


class BreakerQueues:
    """The queues of one plan. Methods take a breaker's id, and raise `CoordinationError` during an outage."""

    def __init__(self, context: FlowContext, dispatcher: PermitDispatcher) -> None:
        self._context = context
        self._dispatcher = dispatcher

    def release_calls(self, breaker_id: str) -> None:
        """Release all calls of a breaker."""
        handoffs = self._context.permits.release_next_parked_tasks(self._name(breaker_id), UNLIMITED)
        self._dispatcher.publish_released_tasks(handoffs, _ROUNDS)

    def release_probe(self, breaker_id: str, recheck_after: timedelta) -> None:
        """Release the first call that can run. Expired calls before it leave too, so that a worker ends them."""
        permits = self._context.permits
        first = permits.first_parked_messages(self._name(breaker_id), 1)
        if first and self._has_expired(first[0]):
            first = permits.first_parked_messages(self._name(breaker_id), MAX_HANDOFFS)
        for count, stored in enumerate(first, start=1):
            if not self._has_expired(stored):
                # If this call does not reach a worker, as on a paused queue, the next sweep releases another.
                self._dispatcher.release_out_of_turn(first[:count], recheck_after)
                return
        self._dispatcher.release_out_of_turn(first, timedelta())

    def sweep(self, breaker_id: str) -> timedelta:
        """Release the calls that the breaker would admit, and return the delay before its queue is swept again."""
        breaker = self._find_breaker(breaker_id)
        if breaker is None or (state := breaker.read_state()).state == "closed":
            self.release_calls(breaker_id)
            return timedelta()
        if not breaker.may_probe(state):
            return breaker.time_until_recheck(state)
        open_for = timedelta(seconds=self._context.store.clock.now() - state.since)
        if open_for > breaker.settings.cool_down + _PROBE_PATIENCE:
            self.release_calls(breaker_id)
        else:
            self.release_probe(breaker_id, breaker.recheck_interval)
        return timedelta()

    def _find_breaker(self, breaker_id: str) -> SharedBreaker | None:
        store = self._context.store
        for entry in BreakerIndex(store).find([breaker_id]):
            settings = Breaker(name=entry.name, cool_down=timedelta(seconds=entry.cool_down_s))
            return SharedBreaker(settings, store, key=entry.key)
        return None

    def _has_expired(self, stored: ParkedMessage) -> bool:
        return decode_stored_message(stored.message).has_expired

    def _name(self, breaker_id: str) -> str:
        return self._context.names.permit_queue_name("breaker", breaker_id)
