"""The error for a value of a call that Python cannot traverse."""

from celeriac.errors import SendingError


def too_deep_error(at: str = "the call") -> SendingError:
    """Return the error that replaces a `RecursionError`."""
    refusal = SendingError(
        "SEND-670",
        "a key, an argument or a header contains itself, or is nested too deeply.",
        at=at,
        fix="pass an id or a flat value instead",
    )
    refusal.sent_nothing = True
    return refusal
