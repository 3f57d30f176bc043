"""Reports the schedules, pauses, overrides and breakers that name a key. Removing one is an operator's decision."""

import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

lazy from celery import Celery

from celeriac.control.scheduling.schedules import ScheduleService
from celeriac.errors import CeleriacError
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import key_from_task_arguments
from celeriac.flow.interventions.overrides import PauseAndOverrideStore
from celeriac.flow.throttling.breaker_index import BreakerIndex
from celeriac.redaction import shell_quote


def describe_interventions(context: FlowContext, keys: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for the pause, and for each override and breaker, of the key that has these forms."""
    key = shell_quote(keys[0])
    store = PauseAndOverrideStore(context.plan.name, context.store)
    if (target := f"key:{keys[0]}") in store.paused_targets():
        yield f"The key is paused. Run `celeriac resume {shell_quote(target)}`, and erase again."
    for name in store.limit_overrides():
        limit, _, own_key = name.partition("=")
        if own_key in keys:
            command = f"celeriac limits {shell_quote(limit)} --key {key} --reset"
            yield f"The key has a limit of its own. Run `{command}`, and erase again."
    for breaker in BreakerIndex(context.store).read():
        if breaker.key in keys:
            command = f"celeriac breakers --reset {shell_quote(breaker.name)} --key {key}"
            yield f"The key has an open circuit breaker. Run `{command}`, and erase again."


def describe_schedules(app: Celery, keys: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for each schedule whose call has the key, or whose name contains it as a word."""
    in_name = re.compile(rf"(?<![^\W_]){re.escape(keys[0])}(?![^\W_])")
    with closing(ScheduleService(app)) as service:
        for schedule in service.get():
            name = schedule.name
            task: Any = app.tasks.get(schedule.task)
            try:
                has_key = key_from_task_arguments(task, *schedule.arguments()) in keys
            except CeleriacError as error:
                yield f'The arguments of the schedule "{name}" cannot be read: {error.message}'
                continue
            if service.is_declared(name):
                if has_key:
                    yield f'The schedule "{name}" sends tasks with the key. Remove it from the plan or the code.'
            elif has_key or in_name.search(name):
                command = f"celeriac schedule delete {shell_quote(name)}"
                yield f"A stored schedule has the key. Run `{command}`, and erase again."
