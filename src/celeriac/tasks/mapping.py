"""Applies a task's limits and retries to the items of `map`, `starmap` and `chunks`.

Celery sends all items as one built-in task, which calls the mapped task as a plain function. If that task has limits
or retries, each item runs inline with `apply()` instead. The items still run one after another in one slot, and a
permanent failure still ends the others. An item has no message of its own, so it waits in place.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from datetime import timedelta
from typing import Any
from uuid import uuid4

from celery import Celery, states
from celery.exceptions import Retry

from celeriac.errors import NotNow
from celeriac.flow.identity import policy_has_flow_control
from celeriac.message.received import foreign_headers, received_headers
from celeriac.message.task import epoch_seconds
from celeriac.protocols import Args, BoundTask
from celeriac.tasks.cancelling import raise_if_cancelled
from celeriac.tasks.eager import report_failure, report_retry
from celeriac.tasks.stages import policy_of
from celeriac.tasks.unapplied import warn_of_unapplied_policy

#: The keys of a policy that need a message for each call.
_MESSAGE_KEYS = ("ordered", "unique", "debounce", "batch", "time_limit", "soft_time_limit", "expires")
#: The shortest wait for a pause or a breaker. A task with a message of its own would be woken instead.
_RECHECK = timedelta(seconds=1)


def register_map_tasks(app: Celery) -> None:
    """Replace Celery's built-in tasks for `map` and `starmap`. `chunks` is a group of the latter."""

    def xmap(task: Any, it: Iterable[Any]) -> list[Any]:
        return _run_items(app.tasks["celery.map"], task, ((item,) for item in it))

    def xstarmap(task: Any, it: Iterable[Args]) -> list[Any]:
        return _run_items(app.tasks["celery.starmap"], task, it)

    for name, function in (("celery.map", xmap), ("celery.starmap", xstarmap)):
        if type(app.tasks.get(name)).__module__ == "celery.app.builtins":
            del app.tasks[name]
            app.task(name=name, shared=False, lazy=False)(function)


def _run_items(outer: Any, signature: Any, items: Iterable[Args]) -> list[Any]:
    task = outer.app.signature(signature).type
    if outer.request.called_directly or outer.request.is_eager:
        return [task(*item) for item in items]
    warn_of_unapplied_policy(
        task, _MESSAGE_KEYS, called_as="an item of map, starmap or chunks", fix="send the items as a group"
    )
    policy = policy_of(task)
    # The function of a batch task takes a list, so each of its items is a whole batch.
    if policy.batch is not None or not (policy.retry or policy_has_flow_control(policy)):
        return [task(*item) for item in items]
    headers = foreign_headers(received_headers(outer.request))
    values: list[Any] = []
    for item in items:
        values.append(_run_item(task, item, headers, is_first=not values))
    return values


def _run_item(task: Any, args: Args, headers: dict[str, Any], *, is_first: bool) -> Any:
    """Run one item until it has succeeded or has failed permanently.

    Raises:
        NotNow: If the first item must wait for long. Deferring all items then frees the slot and repeats nothing.
    """
    kwargs: dict[str, Any] = {}
    options: dict[str, Any] = {"task_id": str(uuid4()), "headers": dict(headers)}
    while True:
        try:
            result = task.apply(args, kwargs, **options, throw=True)
        except NotNow as refusal:
            wait = max(refusal.wait, _RECHECK)
            if is_first and "retries" not in options:
                raise _deferral_of_all_items(task, refusal, wait) from refusal
            _wait(wait.total_seconds())
        except Retry as retry:
            call: Any = retry.sig
            if call is None or call.task != task.name:
                raise
            report_retry(task, retry, args, kwargs)
            _wait(_delay_s(retry))
            args = call.args
            kwargs = call.kwargs
            options = call.options
        except Exception as error:
            report_failure(task, error, args, kwargs, options)
            raise
        else:
            if result.state != states.SUCCESS:
                raise result.result  # `Ignore` and `Reject` end all items, as they do in Celery.
            return result.result


def _deferral_of_all_items(task: BoundTask, refusal: NotNow, wait: timedelta) -> NotNow:
    explanation = f"Its items of {task.name} cannot run yet: {refusal.message}"
    return NotNow(refusal.code, explanation, wait=wait, fix=refusal.fix)


def _delay_s(retry: Retry) -> float:
    if isinstance(retry.when, int | float):
        return retry.when
    return epoch_seconds(retry.when) - time.time()


def _wait(delay_s: float) -> None:
    """Sleep, but stop if the items are cancelled on an executor that cannot interrupt them."""
    ends_at = time.monotonic() + delay_s
    while (left_s := ends_at - time.monotonic()) > 0:
        time.sleep(min(left_s, _RECHECK.total_seconds()))
        raise_if_cancelled()
