"""The header with a task's send time, from which the metrics and the history compute its wait."""

import time
from typing import Any

from celery import signals

from celeriac.message import TaskMessage


def enable_sent_time_header() -> None:
    """Add the send time to each task message, for measuring its queue latency. This is idempotent."""
    signals.before_task_publish.connect(_add_sent_time_header, dispatch_uid=__name__)


def _add_sent_time_header(headers: Any = None, **_: Any) -> None:
    if isinstance(headers, dict):
        TaskMessage(headers=headers).sent = time.time()
