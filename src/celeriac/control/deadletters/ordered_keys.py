"""Ends the waits of `ordered` keys for dead letters that have just been replayed or discarded."""

from collections.abc import Collection
from contextlib import closing

from celeriac.control.deadletters.lookup import get_letter_or_raise
from celeriac.deadletters.ordering import continue_key, find_holds
from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.flow import get_flow_control
from celeriac.flow.context import FlowContext
from celeriac.flow.ordered.ordering import LetterHolds
from celeriac.records import DeadLetterStore
from celeriac.runtime import System


def continue_ordered_keys(system: System, records: DeadLetterStore, ids: Collection[str]) -> None:
    """Let the keys of these resolved letters continue. If that fails, the recorder does it."""
    try:
        with closing(FlowContext(system.plan)) as context:
            holds = find_holds(LetterHolds(context), records, ids)
        for hold in holds:
            letter = get_letter_or_raise(records, hold.letter)
            continue_key(get_flow_control(system.app), hold, letter)
    except CeleriacError as error:
        emit("flow", "flow.sweep_failed", error=error.message)
