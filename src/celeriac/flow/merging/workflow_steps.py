"""Recognizes the calls that always run, although an equal call exists, because a workflow needs their own run."""

from celeriac.internals.celery import current_task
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
