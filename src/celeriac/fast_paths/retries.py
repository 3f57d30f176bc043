"""A fast path for recording a retry or a deferral, copied from Celery's `TraceInfo.handle_retry`.

Copying and formatting the traceback is a quarter of the cost of a retry. Most of that work depends only on the code
locations, which are the same every time that a task retries for the same reason, so it is cached.
"""

import sys
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import Any, override

from billiard import einfo as stock_einfo
from celery import signals
from celery.app import trace

from celeriac.fast_paths.source_digests import is_fast_path_enabled

COPIED = {
    "celery.app.trace:TraceInfo.handle_retry": ("0b879ce53605",),
    "billiard.einfo:ExceptionInfo.__init__": ("4a941772dfd0",),
}

#: The number of distinct tracebacks that are cached.
_CACHED_MAX = 128
#: The text that the `traceback` module puts between chained exceptions, and before the frames of each.
_SEPARATORS = (
    "\nThe above exception was the direct cause of the following exception:\n\n",
    "\nDuring handling of the above exception, another exception occurred:\n\n",
)
_HEADER = "Traceback (most recent call last):\n"
_HANDLE_RETRY = trace.TraceInfo.handle_retry

_cache: dict[tuple[object, ...], Any] = {}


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
    info.tb = _cache_by_traceback_locations(stock_einfo.Traceback, frames)
    info.traceback = format_exception_with_cached_frames(error)
    info.exception = stock_einfo.ExceptionWithTraceback(error, info.traceback)
    return info


def format_exception_with_cached_frames(error: BaseException) -> str:
    """Return the same text as `traceback.format_exception`, reusing the text of frames that were seen before."""
    chain = _chained_exceptions(error)
    messages = traceback.format_exception(error, limit=0)
    is_group = any(isinstance(link, BaseExceptionGroup) for link in chain)
    if is_group or sum(message in _SEPARATORS for message in messages) != len(chain) - 1:
        return "".join(traceback.format_exception(error))
    parts = [_cache_by_traceback_locations(_format_traceback_frames, chain.pop().__traceback__)]
    for message in messages:
        parts.append(message)
        if message in _SEPARATORS:
            parts.append(_cache_by_traceback_locations(_format_traceback_frames, chain.pop().__traceback__))
    return "".join(parts)


def _chained_exceptions(error: BaseException) -> list[BaseException]:
    """Return an exception and those that led to it, newest first."""
    chain: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and not any(link is seen for seen in chain):
        chain.append(link)
        has_context = link.__cause__ is None and not link.__suppress_context__
        link = link.__context__ if has_context else link.__cause__
    return chain


def _format_traceback_frames(frames: TracebackType | None) -> str:
    lines = traceback.format_tb(frames)
    return _HEADER + "".join(lines) if lines else ""


def _cache_by_traceback_locations[Derived](
    derive: Callable[[TracebackType | None], Derived], frames: TracebackType | None
) -> Derived:
    """Return `derive(frames)`, or its earlier result for a traceback with the same code locations."""
    locations: list[object] = [derive]
    codes = []
    entry = frames
    while entry is not None:
        codes.append(entry.tb_frame.f_code)
        locations += id(codes[-1]), entry.tb_lasti, entry.tb_lineno
        entry = entry.tb_next
    key = tuple(locations)
    cached = _cache.get(key)
    if cached is None:
        if len(_cache) >= _CACHED_MAX:
            _cache.clear()
        # Keep the code objects alive, so that their ids are not reused. Hashing them instead would be slow.
        cached = _cache[key] = derive(frames), codes
    derived: Derived = cached[0]
    return derived
