"""A run has one ending: once it has sent a retry or a replacement, that is how it ends.

Celery sends either before it raises. A task that catches the exception could send another, fail, or return and so
continue its chain, while the message that it has sent runs too.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from celery.exceptions import TaskPredicate

from celeriac.flow.exceptions import Cancelled
from celeriac.protocols import TaskRequest
from celeriac.steps.runs.interruptions import Interruption
from celeriac.steps.runs.state import RunState

_ENDING_FIELD = "celeriac_ending"


def ending_of(request: TaskRequest) -> TaskPredicate | None:
    """Return the exception with which a run must end, because it has sent its successor."""
    ending: TaskPredicate | None = vars(request).get(_ENDING_FIELD)
    return ending


def end_with(request: TaskRequest, ending: TaskPredicate, run: RunState | None) -> None:
    """Make a run end with this exception, whatever its function does next. An eager run has sent nothing.

    Args:
        run: The current run, which may belong to another request.
    """
    if request.called_directly or request.is_eager:
        return
    vars(request)[_ENDING_FIELD] = ending
    if run is not None and run.request is request and not run.has_ended:
        run.hold(_raising(ending))


@contextmanager
def _raising(ending: TaskPredicate) -> Iterator[None]:
    try:
        yield
    except (Exception, Interruption, BaseExceptionGroup) as error:
        if error is ending or isinstance(error, Cancelled):
            raise
        raise ending from error
    raise ending
