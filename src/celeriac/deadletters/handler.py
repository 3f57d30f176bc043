"""Sends the task that `[letters].handler` names. Like an errback, it is accepted by a full queue."""

from kombu.exceptions import OperationalError
lazy from celery import Celery

from celeriac.errors import BrokerUnavailable, QueueFull
from celeriac.events import emit
from celeriac.message import TaskMessage, wire
from celeriac.records import Letter
from celeriac.runtime import find_runtime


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
    marks.once = wire.ERRBACK_ONCE + wire.derived_name("handler", letter.id, letter.died_at)
    try:
        app.send_task(handler, (letter.task_id or "", letter.reason), headers=marks.headers)
    except QueueFull as error:  # RabbitMQ has not even let it wait for room.
        raise OperationalError(error.message) from error
    except OperationalError, BrokerUnavailable:
        raise
    except Exception as error:  # Trying again would keep every later letter from being recorded.
        emit("app", "letter.untold", letter=letter.id, handler=handler, error=repr(error))
