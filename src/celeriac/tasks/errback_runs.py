"""The run of an errback on a broker that cannot be searched. See `celeriac.flow.interventions.errback_starts`."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.exceptions import Cancelled
from celeriac.flow.interventions.errback_starts import end_errback, start_errback
from celeriac.message import TaskMessage


@contextmanager
def running_errback(
    context: FlowContext,
    message: TaskMessage,
    later_ids: Sequence[str],
    is_final: Callable[[Exception], bool],
) -> Iterator[None]:
    """Keep the failed call from being replayed until this errback has ended. An outage does not stop the errback.

    Args:
        later_ids: The later steps of an errback that is a workflow.
        is_final: Whether an exception ends the errback, instead of leading to another run.

    Raises:
        Cancelled: If the failed call has been replayed already.
    """
    is_withdrawn = False
    with suppress(CeleriacError, OSError):
        is_withdrawn = not start_errback(context, message.id, message.sent)
    if is_withdrawn:
        emit("tasks", "task.errback_withdrawn", task=message.name, task_id=message.id)
        raise Cancelled
    try:
        yield
    except Exception as error:
        if is_final(error):
            _pass_on(context, message.id, ())
        raise
    _pass_on(context, message.id, later_ids)


def _pass_on(context: FlowContext, task_id: str, later_ids: Sequence[str]) -> None:
    with suppress(CeleriacError, OSError):
        for later_id in later_ids:
            start_errback(context, later_id, None)
        end_errback(context, task_id)
