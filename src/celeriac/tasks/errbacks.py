"""Sends an immutable errback as a task, if its task has a policy.

Celery calls an unbound errback with several parameters as a plain function, so that it can pass the request, the
exception and the traceback. It does so even for `refund.si(account, amount)`, which receives none of them. That call
would have no limit, no retry and no dead letter.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any, cast

from celery import Celery
from celery.canvas import Signature

from celeriac.compat.celery import is_called_as_function, wrap_errback_calls
from celeriac.protocols import BoundTask
from celeriac.tasks.stages import NO_POLICY, policy_of
from celeriac.tasks.unapplied import warn_of_unapplied_policy

#: Calls the errbacks of a request, as Celery does. It takes the request, the exception and the traceback.
CallErrbacks = Callable[[Any, BaseException, Any], None]
#: A plain function call ignores these keys of a policy. The others describe a message, which it does not have.
_EXPECTED_KEYS = ("retry", "breaker", "rate", "rates", "concurrency", "limit", "unique", "debounce", "batch")


def apply_policies_to_errbacks(app: Celery) -> None:
    """Make the app's result backends call errbacks through this module."""
    wrap_errback_calls(app, _call_errbacks)


def _call_errbacks(app: Celery, stock: CallErrbacks, request: Any, error: BaseException, trace: Any) -> None:
    sent: list[Signature] = []
    left_to_celery = []
    for link in request.errbacks:
        errback = app.signature(link)
        if errback.immutable and _task_with_policy(app, errback) is not None:
            sent.append(errback)
        else:
            _warn_if_called_as_function(app, errback)
            left_to_celery.append(link)
    if not sent:
        stock(request, error, trace)
        return
    family = {"parent_id": request.id, "root_id": request.root_id or request.id}
    is_eager = (request.delivery_info or {}).get("is_eager")
    for errback in sent:
        if is_eager:
            errback.apply(**family)
        else:
            errback.apply_async(**family)
    others = copy(request)
    others.errbacks = left_to_celery
    stock(others, error, trace)


def _task_with_policy(app: Celery, errback: Signature) -> BoundTask | None:
    if errback.subtask_type:
        return None
    task = cast("BoundTask | None", app.tasks.get(errback.task))
    if task is None or policy_of(task) == NO_POLICY:
        return None
    return task


def _warn_if_called_as_function(app: Celery, errback: Signature) -> None:
    task = _task_with_policy(app, errback)
    if task is not None and is_called_as_function(errback):
        warn_of_unapplied_policy(
            task,
            _EXPECTED_KEYS,
            called_as="an errback that receives the request and the exception",
            fix="link it with .si(), or give it only the task id as a parameter",
        )
