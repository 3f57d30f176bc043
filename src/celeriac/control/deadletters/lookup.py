"""Reads a dead letter for an operator's action, or says why that action is impossible."""

from celeriac.errors import LetterError
from celeriac.records import DeadLetterStore, Letter
from celeriac.redaction import shell_quote


def get_letter_or_raise(records: DeadLetterStore, letter_id: str) -> Letter:
    """Return a dead letter by its id.

    Raises:
        LetterError: If there is no such letter.
    """
    letter = records.get(letter_id)
    if letter is None:
        raise letter_not_found_error(letter_id)
    return letter


def get_waiting_letter_or_raise(records: DeadLetterStore, letter_id: str) -> Letter:
    """Return a dead letter that can be edited or discarded.

    Raises:
        LetterError: If there is no such letter, or it is not waiting.
    """
    letter = get_letter_or_raise(records, letter_id)
    if letter.state in ("replayed", "discarded"):
        raise already_resolved_error(letter)
    if letter.state == "replaying":
        raise LetterError(
            "LETTER-018",
            f"dead letter {letter.id} is being replayed, or its replay was interrupted.",
            fix="finish it first: celeriac dead replay",
        )
    return letter


def letter_not_found_error(letter_id: str) -> LetterError:
    """Build the error for an unknown id."""
    return LetterError(
        "LETTER-001", f'there is no dead letter "{letter_id}".', fix="list them: celeriac dead list"
    )


def already_resolved_error(letter: Letter) -> LetterError:
    """Build the error for a letter that has already been replayed or discarded."""
    if letter.state == "replayed":
        return LetterError(
            "LETTER-002",
            f"dead letter {letter.id} was already replayed, to queue {letter.replayed_to}.",
            fix=f"check its status: celeriac why {shell_quote(letter.task_id)}",
            is_outdated=True,
        )
    return LetterError(
        "LETTER-003",
        f"dead letter {letter.id} was discarded.",
        fix="you can still view it: celeriac dead show",
        is_outdated=True,
    )
