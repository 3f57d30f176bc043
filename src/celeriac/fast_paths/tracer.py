"""A faster copy of Celery's task tracer, without the features that most tasks do not use.

Tasks with methods such as `before_start` use Celery's tracer. That takes 44 µs per task, whereas this one takes 9 µs
including the task's policy.
"""

import logging
import time
from collections.abc import Callable
from copy import copy
from types import CodeType
from typing import Any

from celery import signals, states
from celery._state import _task_stack
from celery.app import trace
from celery.app.task import Context, Task
from celery.backends.base import Backend
from celery.exceptions import Ignore, Reject, Retry
from celery.loaders.base import BaseLoader
from celery.utils.threads import _LocalStack
from kombu.exceptions import EncodeError, OperationalError
from kombu.utils.encoding import safe_repr

from celeriac.fast_paths.reprs import fast_saferepr
from celeriac.fast_paths.retries import describe_exception, select_trace_info_class
from celeriac.fast_paths.source_digests import is_fast_path_enabled
from celeriac.internals.celery import STANDARD_FIELDS

COPIED = {
    "celery.backends.base:Backend._get_result_meta": ("b3c23555f12a",),  # in `internals.backends`
    "celery.app.base:Celery.now": ("bd331505c5e4",),
    "celery.app.trace:build_tracer": ("bcc8fd527261",),
    "celery.app.trace:TraceInfo.handle_ignore": ("b7f12807c826",),
    "celery.app.trace:TraceInfo.handle_reject": ("c73796f9759a",),
    "celery.app.trace:_install_stack_protection": ("2aae7ea32204",),
    "celery.utils.threads:_LocalStack.push": ("84c0208fe064",),
    "celery.utils.threads:_LocalStack.pop": ("972524eac88a",),
    "celery.utils.threads:Local.__setattr__": ("a2b9c7b645af",),
    "celery.app.trace:fast_trace_task": ("74f70ce15835",),
    "celery.app.task:Context.__init__": ("b4794317cb1c",),
    "celery.app.task:Context.update": ("f7e11dcebf54",),
    "celery.app.task:Context._get_custom_headers": ("7d7de387cbb7",),
}
_CALLBACK_FAILURES = (EncodeError, OperationalError)
#: The code object of Celery's tracers, used to detect a replaced tracer.
_TRACER = next(
    (
        item
        for item in getattr(getattr(trace.build_tracer, "__code__", None), "co_consts", ())
        if isinstance(item, CodeType) and item.co_name == "trace_task"
    ),
    None,
)
#: Task methods that only Celery's tracer calls.
_HOOKS = ("before_start", "on_success", "after_return")

#: Takes the task name, ID, headers, body, content type and encoding. Returns (failed, outcome, seconds).
type Trace = Callable[[str, str, dict[str, Any], Any, Any, Any], tuple[int, Any, float | None]]


def build_fast_tracer(task: Any, app: Any, are_events_enabled: Callable[[], bool]) -> Trace:
    """Return a function that runs a decoded task and stores its outcome, using the fast tracer if possible.

    `are_events_enabled` returns whether task events are enabled, in which case the return value must be formatted.
    """
    stock_tracer: Trace = trace.fast_trace_task if app.use_fast_trace_task else trace.trace_task_ret
    if not is_fast_path_enabled("tracer", COPIED) or _needs_stock_tracer(task, app):
        return stock_tracer
    trace_task, thread, tasks = (
        _build_minimal_tracer(task, are_events_enabled),
        _task_stack._local.__ident_func__,
        _task_stack._local.__storage__,
    )

    def run_with_fast_or_stock_tracer(
        name: str, task_id: str, request: dict[str, Any], body: Any, kind: Any, encoding: Any
    ) -> tuple[int, Any, float | None]:
        # A monitoring agent may have patched the tracer.
        if getattr(task.__trace__, "__code__", None) is not _TRACER or thread() in tasks:
            return stock_tracer(name, task_id, request, body, kind, encoding)
        return trace_task(name, task_id, request, *body)

    return run_with_fast_or_stock_tracer


def _build_minimal_tracer(
    task: Any, are_events_enabled: Callable[[], bool]
) -> Callable[..., tuple[int, Any, float | None]]:
    run, monotonic = task.run, time.monotonic
    # Access the per-thread stacks directly, because Celery's push and pop take ten times as long.
    thread = _task_stack._local.__ident_func__
    tasks, requests = _task_stack._local.__storage__, task.request_stack._local.__storage__
    prerun_signal, postrun_signal, success_signal = (
        signals.task_prerun,
        signals.task_postrun,
        signals.task_success,
    )
    is_logged = trace.logger.isEnabledFor(logging.INFO)

    def trace_task(  # as in Celery: stack inspection finds a running task by this name and `uuid`
        name: str,
        uuid: str,
        request: dict[str, Any],
        args: Any,
        kwargs: Any,
        canvas: dict[str, Any] | None,
    ) -> tuple[int, Any, float | None]:
        thread_id = thread()
        started_at = monotonic()
        context = _build_request_context(request, args, kwargs, canvas)
        state = returned = None
        signal_arguments = {"sender": task, "task_id": uuid, "task": task, "args": args, "kwargs": kwargs}
        try:
            try:
                tasks[thread_id], requests[thread_id] = {"stack": [task]}, {"stack": [context]}
                if prerun_signal.receivers:
                    prerun_signal.send(**signal_arguments)
                failures: Any = Exception  # the errors that count as a failure of the task itself
                try:
                    returned = run(*args, **kwargs)
                    state = states.SUCCESS
                    if context.callbacks or context.chain:
                        failures = _CALLBACK_FAILURES
                        _send_callbacks_and_next_chain_step(task, context, returned)
                    failures = EncodeError
                    task.backend.mark_as_done(uuid, returned, context, _should_store_result(task, request))
                except failures as error:
                    trace_info, exc_info = _handle_task_exception(task, context, error)
                    state, returned = trace_info.state, trace_info.retval
                    return 1, exc_info, None
                runtime = monotonic() - started_at
                if success_signal.receivers:
                    success_signal.send(sender=task, result=returned, runtime=runtime)
                text = (
                    fast_saferepr(returned, task.resultrepr_maxsize)
                    if is_logged or are_events_enabled()
                    else None
                )
                if is_logged:
                    _log_success(context, name, text, runtime)
                return 0, text, runtime
            finally:
                try:
                    if postrun_signal.receivers:
                        postrun_signal.send(**signal_arguments, retval=returned, state=state)
                finally:
                    tasks.pop(thread_id, None)
                    requests.pop(thread_id, None)
        except MemoryError, Reject:
            raise
        except Exception as error:
            # The outcome could not be stored.
            trace._signal_internal_error(task, uuid, args, kwargs, request, error)
            exc_info = trace.report_internal_error(task, error)
            _handle_task_exception(task, context, error)
            return 1, exc_info, None

    return trace_task


def _send_callbacks_and_next_chain_step(task: Any, context: Any, returned: Any) -> None:
    """Send a task's callbacks and the next step of its chain, using the nested function of Celery's tracer."""
    cells = dict(zip(task.__trace__.__code__.co_freevars, task.__trace__.__closure__, strict=True))
    inherits = cells["inherit_parent_priority"].cell_contents
    cells["_dispatch_callbacks_and_chain"].cell_contents(
        returned,
        context.callbacks,
        context.chain,
        parent_id=context.id,
        root_id=context.root_id or context.id,
        priority=context.delivery_info.get("priority") if inherits else None,
    )


def _should_store_result(task: Any, request: dict[str, Any]) -> bool:
    is_ignored = request.get("ignore_result")
    return not (task.ignore_result if is_ignored is None else is_ignored)


def _handle_task_exception(task: Any, context: Context, error: Exception) -> tuple[Any, Any]:
    """Handle a task's exception. Call this inside the `except` block.

    Returns:
        Celery's `TraceInfo`, and the exception information for the pool.
    """
    if isinstance(error, Reject | Ignore):
        trace_info = trace.TraceInfo(states.REJECTED if isinstance(error, Reject) else states.IGNORED, error)
        exc_info = describe_exception(error)
        # Celery formats the traceback again for this call, which changes its argument.
        trace_info._log_error(task, context, copy(exc_info))
        exc_info.internal = True
    else:
        is_retry = isinstance(error, Retry)
        trace_info = select_trace_info_class()(states.RETRY if is_retry else states.FAILURE, error)
        exc_info = trace_info.handle_error_state(task, context, call_errbacks=not is_retry)
    trace.traceback_clear(error)
    return trace_info, exc_info


def _needs_stock_tracer(task: Any, app: Any) -> bool:
    """Return whether the application uses settings or overrides that require Celery's own tracer."""
    loader, backend = type(app.loader), type(task.backend)
    return (
        task.track_started
        or app.conf.worker_deduplicate_successful_tasks
        or type(task).__call__ is not Task.__call__
        or type(task.request_stack) is not _LocalStack
        or any(trace.task_has_custom(task, hook) for hook in _HOOKS)
        or loader.on_task_init is not BaseLoader.on_task_init
        or loader.on_process_cleanup is not BaseLoader.on_process_cleanup
        or backend.process_cleanup is not Backend.process_cleanup
    )


def _build_request_context(
    request: dict[str, Any], args: Any, kwargs: Any, canvas: dict[str, Any] | None
) -> Context:
    """Build the context that the task sees as `self.request`."""
    context = Context.__new__(Context)
    fields = vars(context)
    fields.update(request)
    if canvas:
        fields.update(canvas)
    fields["args"], fields["kwargs"] = args, kwargs
    fields["is_eager"] = fields["called_directly"] = False
    fields["_protected"] = 1  # a nested call of the task gets its own request
    if fields.get("headers") is None:
        custom_names = request.keys() - STANDARD_FIELDS
        fields["headers"] = (
            {name: request[name] for name in request if name in custom_names} if custom_names else None
        )
    limits = request.get("timelimit")
    if limits:
        fields["time_limit"], fields["soft_time_limit"] = limits
    return context


def _log_success(context: Any, name: str, returned: str | None, runtime: float) -> None:
    trace.info(
        trace.LOG_SUCCESS,
        {
            "id": context.id,
            "name": context.shadow or name,
            "return_value": returned,
            "runtime": runtime,
            "args": context.get("argsrepr") or safe_repr(context.args),
            "kwargs": context.get("kwargsrepr") or safe_repr(context.kwargs),
        },
    )
