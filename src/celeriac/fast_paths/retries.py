"""A fast path for recording a retry or a deferral, copied from Celery's `TraceInfo.handle_retry`.

Copying and formatting the traceback is a quarter of the cost of a retry, so this reuses the work of earlier ones.
"""

import sys
from types import TracebackType
from typing import Any, override

from billiard import einfo as stock_einfo
from celery import signals
from celery.app import trace

from celeriac.fast_paths.source_digests import is_fast_path_enabled
from celeriac.fast_paths.tracebacks import cache_by_locations, format_exception

COPIED = {
    "celery.app.trace:TraceInfo.handle_retry": ("0b879ce53605",),
    "billiard.einfo:ExceptionInfo.__init__": ("4a941772dfd0",),
}

_HANDLE_RETRY = trace.TraceInfo.handle_retry


def select_trace_info_class() -> type[trace.TraceInfo]:
    """Return the class that handles a task's exception: the fast one, unless Celery's has changed or is patched."""
    is_fast = trace.TraceInfo.handle_retry is _HANDLE_RETRY and is_fast_path_enabled("retry", COPIED)
    return _FastRetryTraceInfo if is_fast else trace.TraceInfo


def describe_exception(error: BaseException) -> stock_einfo.ExceptionInfo:
    """Return billiard's description of an exception that a task raises often, such as a deferral."""
    if is_fast_path_enabled("retry", COPIED):
        return _build_exception_info(error, error.__traceback__)
    return stock_einfo.ExceptionInfo((type(error), error, error.__traceback__))


class _FastRetryTraceInfo(trace.TraceInfo):
    @override
    def handle_retry(
        self, task: Any, req: Any, store_errors: bool = True, **_: object
    ) -> stock_einfo.ExceptionInfo:
        reason = self.retval
        info = _build_exception_info(reason, sys.exc_info()[2])
        if store_errors:
            task.backend.mark_as_retry(req.id, reason.exc, info.traceback, request=req)
        task.on_retry(reason.exc, req.id, req.args, req.kwargs, info)
        signals.task_retry.send(sender=task, request=req, reason=reason, einfo=info)
        name = trace.get_task_name(req, task.name)
        trace.info(trace.LOG_RETRY, {"id": req.id, "name": name, "exc": str(reason)})
        trace.traceback_clear(info.exception)
        return info


def _build_exception_info(error: BaseException, frames: TracebackType | None) -> stock_einfo.ExceptionInfo:
    info = stock_einfo.ExceptionInfo.__new__(stock_einfo.ExceptionInfo)
    info.type, info.internal = type(error), False
    info.tb = cache_by_locations(stock_einfo.Traceback, frames)
    info.traceback = "".join(format_exception(error))
    info.exception = stock_einfo.ExceptionWithTraceback(error, info.traceback)
    return info
