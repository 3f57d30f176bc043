"""Sends the task that `[letters].handler` names. It continues accepted work, so a full queue does not refuse it."""

from kombu.exceptions import OperationalError
lazy from celery import Celery

from celeriac.errors import BrokerUnavailable, QueueFull
from celeriac.events import emit
from celeriac.message import TaskMessage, wire
from celeriac.records import Letter
from celeriac.runtime import find_runtime

#: RabbitMQ refuses even accepted work, but keeps a delayed task until its queue has room.
_DETOUR_S = 1


def send_handler(app: Celery, letter: Letter) -> None:
    """Send the handler for a letter. Most brokers discard a repetition.

    Raises:
        OperationalError, BrokerUnavailable: If the broker is unavailable. The letter must not be acknowledged then.
    """
    runtime = find_runtime(app)
    handler = None if runtime is None else runtime.plan.letters.handler
    # Sending the handler for its own dead letters would loop forever.
    if handler is None or letter.task == handler:
        return
    marks = TaskMessage()
    marks.once = wire.HELD_ONCE + wire.derived_name("handler", letter.id, letter.died_at)
    args = (letter.task_id or "", letter.reason)
    try:
        try:
            app.send_task(handler, args, headers=dict(marks.headers))
        except QueueFull:
            app.send_task(handler, args, headers=dict(marks.headers), countdown=_DETOUR_S)
    except OperationalError, BrokerUnavailable:
        raise
    except Exception as error:  # Trying again would keep every later letter from being recorded.
        emit("app", "letter.untold", letter=letter.id, handler=handler, error=repr(error))
