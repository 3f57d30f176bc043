"""Finding out why a task is held back: a rate limit, a circuit breaker, debouncing or batching."""

import time
from contextlib import closing
from typing import NamedTuple

lazy from celery import Celery

from celeriac.control.policies.breakers import BreakerReport, find_unclosed_breaker
from celeriac.coordination import open_coordination, tables_exist
from celeriac.errors import CeleriacError
from celeriac.flow import FlowControl
from celeriac.flow.merging.batches import find_batch_id_of_call
from celeriac.flow.throttling.accounts import SharedAccount
from celeriac.flow.throttling.rates import SharedRateLimiter
from celeriac.pending import PendingTask
from celeriac.plan import Plan
from celeriac.runtime import effective_task_policy
from celeriac.units import format_duration


class RateReservation(NamedTuple):
    """A task's reservation under a rate limit.

    Attributes:
        rate: The rate, as written in the plan.
        due_at: When the task may run, in epoch seconds. None if it is waiting for something else.
        unseen: The error message, if the coordination store was unavailable.
        key: The task's key in the shared limit that has deferred it.
    """

    rate: str
    due_at: float | None = None
    unseen: str | None = None
    key: str = ""


def find_rate_limit_reservation(plan: Plan, app: Celery, task: PendingTask) -> RateReservation | None:
    """Return a task's reservation, or None if it has no rate limit."""
    policy = effective_task_policy(plan, app, task.task)
    if not task.task:
        return None
    rate_text = policy.rate
    try:
        with closing(open_coordination(plan.coordination, plan.folder)) as store:
            flow = FlowControl(plan, store)
            if task.reason == "rate" and task.blocked_by in policy.limit_names:
                shared = flow.rules.shared_rate_limits(policy, task.key, task.limit_keys)
                return _reservation_in_limit(task, shared.get(task.blocked_by))
            rates = flow.task_rate_limits(policy, task.task, task.key, task.limit_keys)
            waits = [(rate.time_until_reservation(task.id), rate.rate_text) for rate in rates]
    except CeleriacError as error:
        return None if rate_text is None else RateReservation(rate_text, unseen=error.message)
    known = [(wait, rate_text) for wait, rate_text in waits if wait is not None]
    if known:
        wait, rate_text = max(known)
        return RateReservation(rate_text, time.time() + wait.total_seconds())
    return RateReservation(waits[0][1]) if waits else None


def _reservation_in_limit(
    task: PendingTask, rate: SharedRateLimiter | SharedAccount | None
) -> RateReservation:
    """Describe a wait for the shared limit that has deferred a task. One without a rate has been paused."""
    text = f'"{task.blocked_by}"' if rate is None else f'{rate.rate_text} in "{task.blocked_by}"'
    return RateReservation(text, task.due_at, key=task.key)


def find_blocking_breaker(plan: Plan, app: Celery, task: PendingTask) -> BreakerReport | None:
    """Return the circuit breaker that is blocking a task, or None if there is none or the store is unavailable."""
    settings = effective_task_policy(plan, app, task.task).breaker
    try:
        return find_unclosed_breaker(plan, task.breaker_id, settings, task.key)
    except CeleriacError:
        return None


def describe_debounce(plan: Plan, app: Celery, task: str | None) -> str | None:
    """Describe how long a task waits for newer calls, or return None if it is not debounced."""
    debounce = effective_task_policy(plan, app, task).debounce
    if debounce is None:
        return None
    upper_bound = (
        f", and {format_duration(debounce.at_most)} after the first call at the latest"
        if debounce.at_most
        else ""
    )
    return f"runs when no other call came for {format_duration(debounce.quiet)}{upper_bound}"


def find_batch_of_call(plan: Plan, call_id: str) -> str | None:
    """Return the id of the batch that contains a call, or None if there is none or the store is unavailable."""
    try:
        if not tables_exist(plan.coordination, plan.folder):
            return None
        with closing(open_coordination(plan.coordination, plan.folder)) as store:
            return find_batch_id_of_call(store, call_id)
    except CeleriacError:
        return None
