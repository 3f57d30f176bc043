"""Frees the variables of a failed task, which Celery's tracer leaves in reference cycles.

Only a full garbage collection would free them, and an idle process never runs one.
"""

from contextlib import suppress
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from traceback import walk_tb

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery.exceptions import Retry

#: Clearing such a frame would close a generator or coroutine that is still in use.
_SUSPENDABLE = CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR


def release_frames(exc_info: ExceptionInfo) -> None:
    """Detach an exception that has been reported, and its causes, from their frames. The text in `exc_info` stays."""
    raised = exc_info.exception
    error = raised.exc if isinstance(raised, ExceptionWithTraceback) else raised
    frames = [frame for frame, _ in walk_tb(getattr(error, "__traceback__", None))]
    if frames and (caller := frames[0].f_back):
        # The tracer's caller has the original of an exception that could not be pickled.
        frames.append(caller)
    for frame in frames:
        with suppress(RuntimeError):  # The frame is still running.
            if not frame.f_code.co_flags & _SUSPENDABLE:
                frame.clear()
    pending: list[object] = [error]
    seen = set()
    while pending:
        link = pending.pop()
        if not isinstance(link, BaseException) or id(link) in seen:
            continue
        seen.add(id(link))
        BaseException.with_traceback(link, None)
        pending += link.__cause__, link.__context__
        if isinstance(link, BaseExceptionGroup):
            pending += link.exceptions
        elif isinstance(link, Retry):
            # It has itself as an argument, which would keep the call and its error alive.
            link.args = tuple(argument for argument in link.args if argument is not link)
            pending.append(link.exc)
