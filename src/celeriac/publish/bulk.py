"""Bulk sending of tasks, with as few round trips as the broker allows."""

from collections.abc import Iterable
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import Celery, current_app
from celery.canvas import Signature
from celery.result import AsyncResult

from celeriac.errors import SendingError
from celeriac.protocols import Options
from celeriac.units import parse_duration

#: One item for `send_many`: a signature, or a tuple of the task, its args, kwargs and `apply_async` options.
Call = Any


def send_many(
    calls: Iterable[Call], *, app: Celery | None = None, over: timedelta | str | None = None
) -> list[AsyncResult]:
    """Send many tasks in order, with as few round trips as the broker allows.

    Every message is prepared before any is sent, so an invalid call sends nothing.

    Args:
        calls: Signatures, including chains, groups and chords, or tuples of `(task, args, kwargs, options)`. In a
            tuple, the task may be given by name, and the other items may be omitted.
        app: Defaults to the app of the first task.
        over: A duration such as "1h". The calls are sent now, and become due at equal intervals during that time.
            They cannot have their own `countdown` or `eta`.

    Returns:
        The results, in the same order.

    Raises:
        PartlySent: If the broker failed after accepting some of the tasks.
        NotSent: If it accepted none.
        QueueFull: If a queue had no room for the first batch.
    """
    call_list = list(calls)
    span = _parse_span(over)
    if not call_list:
        return []
    app = app or _app_of_call(call_list[0])
    if app.conf.task_always_eager:
        return [_send_call(app, call, {}) for call in call_list]
    with app.producer_or_acquire(None) as producer:
        collecting: Any = getattr(producer, "collect_batch", None) or getattr(producer, "batch", nullcontext)
        with collecting():
            if not span:
                return [_send_call(app, call, {"producer": producer}) for call in call_list]
            # Not a countdown, which a chord would apply to its polling instead of to its tasks.
            start = datetime.now(UTC)
            step = span / len(call_list)
            return [
                _send_call(app, call, {"producer": producer, "eta": start + index * step})
                for index, call in enumerate(call_list)
            ]


def _parse_span(over: timedelta | str | None) -> timedelta | None:
    try:
        span = parse_duration(over) if isinstance(over, str) else over
    except ValueError as error:
        raise _spreading_error(str(error)) from error
    if span is not None and not (isinstance(span, timedelta) and span >= timedelta()):
        raise _spreading_error(f"{over!r} is not a duration")
    return span


def _spreading_error(problem: str) -> SendingError:
    return SendingError(
        "SEND-027",
        f"the calls cannot be spread: {problem}.",
        at="send_many(over=…)",
        fix='pass a duration such as "1h", and calls without a countdown or an eta',
    ).ending_with("Nothing was sent.")


def _app_of_call(call: Call) -> Any:
    task = call if isinstance(call, Signature) else call[0]
    return current_app if isinstance(task, str) else task.app


def _send_call(app: Celery, call: Call, options: Options) -> Any:
    own = None
    if isinstance(call, Signature):
        own = call.options
    elif len(call) > 3:
        own = call[3]
    if "eta" in options and own and (own.get("eta") or own.get("countdown")):
        raise _spreading_error("a call has its own countdown or eta")
    if isinstance(call, Signature):
        return call.apply_async(**options)
    task, args, kwargs, call_options, *rest = (
        (*call, *(None, {}, {})[len(call) - 1 :]) if len(call) < 4 else call
    )
    if rest:
        raise TypeError("a call is (task, args, kwargs, options), where only the task is required")
    options = {**options, **(call_options or {}), **({"eta": options["eta"]} if "eta" in options else {})}
    if isinstance(task, str):
        return app.send_task(task, args or (), kwargs or {}, **options)
    return task.apply_async(args or (), kwargs or {}, **options)
