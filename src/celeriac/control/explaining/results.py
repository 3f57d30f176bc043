"""Reading a task's result for an operator command, whether or not there is a working result backend."""

import msgspec
from celery import Celery
from celery.states import PENDING

from celeriac.errors import CeleriacError
from celeriac.schedule.sending import has_result_backend
from celeriac.transports.generic import summarize_error


class BackendResult(msgspec.Struct, frozen=True, kw_only=True):
    """A task's entry in the result backend.

    Attributes:
        state: Celery's state. It is PENDING if there is no entry, or if the backend could not be read.
        result: The return value or the exception.
        done: When the entry was written.
        task: The task's name, if the backend stores it.
        unseen: Why the backend could not be read.
    """

    state: str = PENDING
    result: object = None
    done: str | None = None
    traceback: str | None = None
    task: str | None = None
    unseen: str | None = None


def read_backend_result(app: Celery, task_id: str) -> BackendResult:
    """Return a task's result. An unavailable backend is reported in `unseen` and is not retried."""
    try:
        if not has_result_backend(app):
            return BackendResult()
        backend = app.backend
        # Celery creates one backend per thread, so no other thread sees this change.
        retries, backend.always_retry = backend.always_retry, False
        try:
            meta = backend.get_task_meta(task_id)
        finally:
            backend.always_retry = retries
    except CeleriacError as error:
        return BackendResult(unseen=error.message.rstrip("."))
    except Exception as error:  # Each result backend has its own exception classes.
        return BackendResult(unseen=summarize_error(error).rstrip("."))
    done = meta.get("date_done")
    return BackendResult(
        state=str(meta.get("status") or PENDING),
        result=meta.get("result"),
        done=None if done is None else str(done),
        traceback=meta.get("traceback"),
        task=meta.get("name"),
    )
