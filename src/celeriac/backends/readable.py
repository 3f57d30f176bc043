"""Keeps a task from storing a state that would make every read of its result raise."""

from contextlib import suppress
from typing import Any

from celery import states
from celery.exceptions import TaskRevokedError
from kombu.exceptions import ContentDisallowed, DecodeError, EncodeError

from celeriac.errors import ResultsError


def readable_value(backend: Any, state: str, value: object) -> object:
    """Return the value to store with a state. FAILURE, RETRY and REVOKED need an exception, so any other is wrapped.

    Raises:
        ResultsError: If the result serializer can write the state and the value, but cannot read them.
    """
    if state in states.EXCEPTION_STATES:
        if isinstance(value, BaseException) or (state == states.RETRY and value is None):
            return value
        with suppress(Exception):  # Celery raises several classes for a value that describes no exception.
            if backend.exception_to_python(value) is not None:
                return value
        kind = TaskRevokedError if state == states.REVOKED else Exception
        wrapped = kind() if value is None else kind(value)
        _require_round_trip(backend, state, wrapped)
        return wrapped
    _require_round_trip(backend, state, value)
    return value


def _require_round_trip(backend: Any, state: str, value: object) -> None:
    try:
        # The write itself reports the first error, and the caller may accept other formats than this process.
        with suppress(EncodeError, ContentDisallowed):
            record = {"status": state, "result": backend.encode_result(value, state)}
            backend.decode_result(backend.encode(record))
    except (DecodeError, TypeError) as error:
        raise ResultsError(
            "RESULT-038",
            f"the state {state!r} was not stored, because it could not be read back: {error}",
            at="update_state()",
            fix="use a string as the state, and plain values with string keys as its meta",
        ) from error
