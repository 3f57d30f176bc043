"""Retries in eager mode. With `task_eager_propagates`, Celery raises `Retry` to the caller like an error."""

from functools import partial
from typing import Any

from celery import states
from celery.app.task import Context
from celery.app.trace import TraceInfo
from celery.exceptions import Retry

from celeriac.internals.celery import call_as_task
from celeriac.protocols import Args, BoundTask, Kwargs
from celeriac.tasks.backoff import keeping_arguments

#: A task without a retry limit raises `Retry` after this many, so that a test of a permanent fault ends.
MAX_EAGER_RETRIES = 1000


def apply_with_retries(task: Any, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
    """Run a task as its class's `apply` does, and then run its retries without waiting.

    Raises:
        Retry: If the caller asks for it, with `throw=True` or with the setting `task_eager_retries = False`.
    """
    while True:
        try:
            with keeping_arguments(task, args or (), kwargs or {}):
                return type(task).apply(task, args, kwargs, *more, **options)
        except Retry as retry:
            # A test's mock of `retry` has no signature.
            call: Any = retry.sig
            is_requested = options.get("throw") or not task.app.conf.get("task_eager_retries", True)
            if is_requested or call is None or call.task != task.name:
                raise
            retries = call.options.get("retries", 1)
            if retries > MAX_EAGER_RETRIES:
                raise
            _report_retry(task, retry, args, kwargs)
        args = call.args
        kwargs = call.kwargs
        more = ()
        options = {**call.options, "retries": retries}


def _report_retry(task: BoundTask, retry: Retry, args: Args, kwargs: Kwargs) -> None:
    """Call `on_retry`, send `task_retry` and log. The tracer skips those if it raises an eager run's `Retry`."""
    call: Any = retry.sig
    request = Context(call.options, id=call.id, task=task.name, args=args or (), kwargs=kwargs or {})
    request.update(retries=call.options.get("retries", 1) - 1, is_eager=True, called_directly=False)
    report = TraceInfo(states.RETRY, retry).handle_error_state
    call_as_task(task, request, partial(report, task, request, eager=True, call_errbacks=False))
