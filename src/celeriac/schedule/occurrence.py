"""The occurrence for which the current task was sent."""

from datetime import UTC, datetime

from celeriac.internals.celery import current_task
from celeriac.message.received import received_message


def occurrence() -> datetime | None:
    """Return the scheduled time for which the current task was sent, in UTC.

    It is the same in a retry, a late run and a backfill, and does not include `jitter`. It is None outside a task, and
    in a task that was not sent for an occurrence, such as one from `celeriac schedule run NAME`.
    """
    task = current_task()
    slot = received_message(task.request).slot if task else None
    return None if slot is None else datetime.fromtimestamp(slot, UTC)
