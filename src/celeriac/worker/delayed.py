"""Modification of delayed tasks in the broker."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from celery import Celery

from celeriac.message import TaskMessage
from celeriac.worker.revoking import open_channel_if_messages_removable, task_queue_names


def rewrite_delayed_task(app: Celery, task_id: str, change: Callable[[Any], TaskMessage]) -> Any:
    """Atomically replace the message of a delayed task.

    Args:
        app: The Celery app.
        task_id: The task to change.
        change: Builds the replacement from the current kombu message. Its ETA is the new due time, and a body of
            None keeps the stored one byte for byte. It is called again after a concurrent change.

    Returns:
        The previous message, or None if the task is not delayed, was revoked, or the broker cannot access
            individual messages.

    Raises:
        BrokerError: If the broker is unreachable. The task is then either unchanged or fully replaced.
    """
    with open_channel_if_messages_removable(app) as channel:
        names = [] if channel is None else task_queue_names(app, channel, None)
        while (
            channel is not None and (message := channel.find_delayed_task_message(names, task_id)) is not None
        ):
            if channel.replace_delayed_message(message, change(message)):
                return message
        return None
