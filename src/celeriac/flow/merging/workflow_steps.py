"""Recognizes the steps of workflows, which are merged only while the duration of a unique task lasts."""

from celeriac.internals.celery import current_task
from celeriac.message import TaskMessage
from celeriac.message.received import received_message
from celeriac.system.running_tasks import RUNNING


def continues_workflow(task_id: object) -> bool:
    """Return whether the call that is being sent is a next step, a callback, a chord's body or a replacement.

    Only its sender can tell, because the message of a workflow's last step looks like any other.
    """
    sender = current_task()
    if sender is None or sender.request.called_directly or sender.request.is_eager:
        return False
    request = sender.request
    has_returned = not RUNNING.is_running(id(request.delivery_info))
    return has_returned or task_id == request.id or sender.name == "celery.chord_unlock"


def has_successors(message: TaskMessage) -> bool:
    """Return whether a call that is being sent has a callback, later steps or a chord's body."""
    # The body is a tuple until it is encoded.
    canvas = message.body[2] if isinstance(message.body, tuple) else None
    return any(map((canvas or {}).get, ("callbacks", "chain", "chord")))


def is_sent_by_equal_call(message: TaskMessage) -> bool:
    """Return whether a unique task's function is sending its own next run, which must not be merged into it."""
    sender = current_task()
    if sender is None or continues_workflow(message.id):
        return False
    return received_message(sender.request).claim == message.claim
