"""Runs the cleanups of dead letters that are being discarded.

Only the task itself can run them. So its journal is marked as cancelled, and its dead letter is replayed. The task then
skips its finished steps, and unwinds instead of beginning another.
"""

from collections.abc import Sequence
from contextlib import closing

lazy from celery import Celery

from celeriac.control.deadletters.family import is_trusted
from celeriac.control.deadletters.replayer import DeadLetterReplayer
from celeriac.control.deadletters.selection import ReplaySelection
from celeriac.endings import Cancellations, end_calls
from celeriac.errors import CeleriacError, LetterError
from celeriac.flow import get_flow_control
from celeriac.flow.context import FlowContext
from celeriac.records import DeadLetterStore, Letter
from celeriac.runtime import System


def send_cleanups(
    system: System, records: DeadLetterStore, ids: Sequence[str]
) -> dict[str, CeleriacError | None]:
    """Send those letters whose tasks owe a cleanup. Return an error for each that has to stay.

    Raises:
        CoordinationError: If the journals cannot be read. A discard would then give up a cleanup for good.
    """
    letters = [each for each in records.get_all(ids).values() if each.state == "waiting" and is_trusted(each)]
    messages = [letter.to_message() for letter in letters]
    with closing(FlowContext(system.plan)) as context:
        journals = Cancellations(context).find_journals_of_letters(messages)
    outcomes: dict[str, CeleriacError | None] = {}
    for letter, journal in zip(letters, journals, strict=True):
        if journal is None or not journal.head.owes_cleanup:
            continue
        try:
            end_calls(get_flow_control(system.app), [journal])
            _replay(system.app, records, letter)
        except CeleriacError as error:
            outcomes[letter.id] = LetterError(
                "LETTER-810",
                f"dead letter {letter.id} was not discarded, because its cleanup could not be started: "
                f"{error.message}",
                fix="fix the cause, then discard the letter again. A replay would also run only the cleanup",
            )
        else:
            outcomes[letter.id] = None
    return outcomes


def _replay(app: Celery, records: DeadLetterStore, letter: Letter) -> None:
    with closing(DeadLetterReplayer(app, records)) as replayer:
        ((_, outcome),) = replayer.send(ReplaySelection(anyway=True, chosen=[letter.id]), force=True)
    if isinstance(outcome, LetterError):
        raise outcome
