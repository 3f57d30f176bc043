"""`read_stream` and `aread_stream`, which find the app like `@celeriac.task` does."""

from celery import Celery, current_app

from celeriac.app.setup.loading import load_default_app
from celeriac.flow import get_flow_control
from celeriac.internals.celery import unproxy
from celeriac.streams.reading import StreamReader


def read_stream(
    task_id: str, *, after: int = 0, timeout: float | None = None, app: Celery | None = None
) -> StreamReader:
    """Follow what a task writes with `write_stream`. The task may be waiting, running or finished.

    Args:
        task_id: The id of the task.
        after: The offset at which an earlier reader stopped. By default, reading starts with the task's latest run.
        timeout: How many seconds to wait for each value. By default, there is no limit.
        app: Defaults to the current app.

    Raises:
        StreamError: If an argument is invalid.
    """
    if app is None:
        load_default_app()
    return StreamReader(get_flow_control(app or unproxy(current_app)).context, task_id, after, timeout)


def aread_stream(
    task_id: str, *, after: int = 0, timeout: float | None = None, app: Celery | None = None
) -> StreamReader:
    """Follow a stream with `async for`. The arguments are those of `read_stream`."""
    return read_stream(task_id, after=after, timeout=timeout, app=app)
