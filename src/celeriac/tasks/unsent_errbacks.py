"""Publishes the dead letter of an errback that cannot be sent, for example because it does not take its arguments."""

from celery import uuid
from celery.canvas import Signature

from celeriac.backends.successors import first_tasks_of_canvas
from celeriac.message import TaskMessage
from celeriac.message.codec import to_kombu
from celeriac.protocols import Args
from celeriac.publish.publisher import Publisher
from celeriac.publish.shared import RaisingFallback
from celeriac.runtime import runtime_of
from celeriac.security.hiding import HIDDEN, USED_KEYS, hide_error


def publish_unsent_errback(
    errback: Signature, args: Args, error: Exception, *, queue: str, parent_id: str, root_id: str
) -> None:
    """Publish a dead letter for each task that an errback would send first. The broker's errors propagate."""
    app = errback.app
    first_tasks = first_tasks_of_canvas(errback)
    steps = errback.kwargs["tasks"] if errback.subtask_type == "chain" else []
    # A message lists its later steps in reverse. After a group, each member would continue them.
    later_steps = steps[:0:-1] if first_tasks == steps[:1] else None
    for first in first_tasks:
        task = first.clone(args)
        headers, properties, body, _ = app.amqp.create_task_message(
            task.id or uuid(),
            task.task,
            task.args,
            task.kwargs,
            callbacks=task.options.get("link"),
            errbacks=task.options.get("link_error"),
            chain=later_steps,
            parent_id=parent_id,
            root_id=root_id,
        )
        message = TaskMessage(body, headers=headers | task.options["headers"], properties=properties)
        message.once = None
        is_private = bool(USED_KEYS.get())
        if is_private:
            message.headers.update(argsrepr=HIDDEN, kwargsrepr=HIDDEN)
        _encode(task, message)
        runtime_of(app).sink.publish_dead_letter(
            to_kombu(message),
            reason="failed",
            queue=queue,
            exception=RuntimeError(hide_error(error)) if is_private else error,
            kind=type(error),
            attempts=0,
        )


def _encode(task: Signature, message: TaskMessage) -> None:
    """Encode a message. If that is what has failed, the letter has no body, and can be replayed only after an edit."""
    app = task.app
    serializer = task.options.get("serializer") or app.conf.task_serializer
    try:
        Publisher(app, app.connection_for_write(), 0, RaisingFallback()).encode_message(
            message, serializer, None
        )
    except Exception:
        message.body = b""
        message.headers.update(argsrepr=None, kwargsrepr=None)
