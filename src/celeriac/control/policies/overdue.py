"""Finds the tasks and keys that have not succeeded within their `succeeds_every`, and retires keys."""

from contextlib import closing
from datetime import timedelta
from fnmatch import fnmatchcase

import msgspec
lazy from celery import Celery

from celeriac.control.acting import audited_action, note_task_names
from celeriac.control.history import key_headers
from celeriac.flow.context import FlowContext
from celeriac.flow.successes import SuccessLog, WatchedTask, watched_policies
from celeriac.message.user_data import Public
from celeriac.plan import Plan


class Overdue(msgspec.Struct, frozen=True, kw_only=True):
    """A task or a key that has had no success for longer than its `succeeds_every`.

    Attributes:
        task: The name of the task.
        key: The key as text, or None for the whole task. A long key, and any key of a plan that encrypts or signs, is
            a digest, which `retire_key` accepts too.
        succeeded_at: When it last succeeded, in epoch seconds, or None if it never has.
        late_by: How long ago its next success was due.
    """

    task: Public[str]
    key: str | None
    succeeded_at: float | None
    late_by: timedelta


class SuccessReport(msgspec.Struct, frozen=True, kw_only=True):
    """A task's last success, and what is overdue, starting with the longest."""

    task: Public[str]
    every: timedelta
    succeeded_at: float | None
    overdue: tuple[Overdue, ...]


def read_success_reports(plan: Plan, app: Celery | None) -> list[SuccessReport]:
    """Return a report for each task with `succeeds_every`. The first check of a task starts its time.

    Args:
        app: The app with its tasks. Without it, only the tasks that the plan names exactly are known.

    Raises:
        CoordinationError: If the coordination store is unavailable.
    """
    with closing(FlowContext(plan, app=app)) as context:
        policies = watched_policies(context)
        if not policies:
            return []
        watched = SuccessLog(context).read(policies)
        now = context.clock.now()
    return [_report_of(task, now) for task in watched]


def _report_of(task: WatchedTask, now: float) -> SuccessReport:
    every = task.policy.succeeds_every
    assert every is not None
    last = task.successes.last or None
    times: dict[str | None, float | None] = {None: last}
    if task.policy.key is not None and task.successes.keys:
        times = dict(task.successes.keys.items())
    overdue = []
    for key, succeeded_at in times.items():
        late_by = timedelta(seconds=now - (succeeded_at or task.since)) - every
        if late_by > timedelta():
            overdue.append(Overdue(task=task.name, key=key, succeeded_at=succeeded_at, late_by=late_by))
    overdue.sort(key=lambda each: each.late_by, reverse=True)
    return SuccessReport(task=task.name, every=every, succeeded_at=last, overdue=tuple(overdue))


def retire_key(plan: Plan, key: object, task: str = "*") -> list[str]:
    """Stop expecting successes of a key until it has another one, and return the tasks that have had it.

    Raises:
        CoordinationError: If the coordination store is unavailable.
    """
    text, _ = key_headers(key)
    with (
        audited_action(plan, "retire", f"key {text}", permission="mute") as entry,
        closing(FlowContext(plan)) as context,
    ):
        tasks = SuccessLog(context).forget(text, lambda name: fnmatchcase(name, task))
        entry.outcome = "retired" if tasks else "not watched"
        note_task_names(tasks)
    return tasks
