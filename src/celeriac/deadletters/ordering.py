"""Lets an `ordered` key continue when the dead letter that it is waiting for is resolved or lost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import TYPE_CHECKING

from celeriac.flow import FlowControl, get_flow_control
from celeriac.flow.permits.dispatcher import RESERVATION
from celeriac.flow.permits.ordering import LetterHold
from celeriac.system.janitor import Chore

if TYPE_CHECKING:
    from celery import Celery

    from celeriac.records import DeadLetterStore, Letter

_LETTERS_PER_READ = 500


def has_left_key(flow: FlowControl, hold: LetterHold, letter: Letter) -> bool:
    """Return whether an edit has made a dead letter a task that does not share the waiting calls' limit."""
    if letter.original is None:
        return False
    message = letter.to_message()
    limit = flow.rules.ordered_limit_for(flow.context.policy_for_task(message.name), message)
    return limit is None or (message.key is not None and limit.name != flow.holds.limit_of(hold))


def release_key(flow: FlowControl, hold: LetterHold) -> None:
    """Start the next call of a key whose dead letter will not run under it."""
    if (reservation := flow.holds.reservation_of(hold)) is not None:
        handoffs = flow.context.permits.cancel_reservation(reservation.limit, reservation.ticket, None)
        flow.dispatcher.publish_released_tasks(handoffs)
    flow.holds.remove(hold)


def hand_key_to_sweeper(flow: FlowControl, hold: LetterHold, *, shortens: bool) -> None:
    """Make a key wait only for as long as its task is pending.

    Args:
        shortens: Whether the reservation may still be indefinite. Sending a replay has made it an ordinary one.
    """
    permits = flow.context.permits
    if shortens and (reservation := flow.holds.reservation_of(hold)) is not None:
        permits.reserve_permits([reservation], RESERVATION)
    # This also brings the next sweep forward.
    flow.dispatcher.publish_released_tasks(permits.release_next_parked_tasks(flow.holds.limit_of(hold)))
    flow.holds.remove(hold)


def held_keys_chore(app: Celery, records: DeadLetterStore) -> Chore:
    """Return the recorder's check that every dead letter for which a key is waiting can still be replayed.

    It covers a command that was killed or could not reach the coordination store, and a dead letter that was lost.
    """
    missing: Collection[str] = ()

    def check_held_keys() -> None:
        nonlocal missing
        flow = get_flow_control(app)
        was_missing, missing, holds = missing, (), flow.holds.read()
        if not holds:
            return
        is_recorded = flow.context.queue_length(flow.context.plan.letters.queue) == 0
        states: dict[str, str] = {}
        for start in range(0, len(holds), _LETTERS_PER_READ):
            letters = records.get_all([hold.letter for hold in holds[start : start + _LETTERS_PER_READ]])
            states.update((letter.id, letter.state) for letter in letters.values())
        # A recorder may have received a letter and not yet committed it, so one miss proves nothing.
        missing = {hold.letter for hold in holds if is_recorded and hold.letter not in states}
        letters_of_task = Counter(hold.task for hold in holds)
        for hold in holds:
            state = states.get(hold.letter)
            if state == "discarded":
                release_key(flow, hold)
            elif state == "replayed" or (hold.letter in missing and hold.letter in was_missing):
                # If the replay has died too, the reservation belongs to the newer letter.
                letters_of_task[hold.task] -= 1
                hand_key_to_sweeper(flow, hold, shortens=not letters_of_task[hold.task])

    return Chore("holds of ordered keys", check_held_keys)
