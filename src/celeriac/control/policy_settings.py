"""Describes each task's policy, and where each setting comes from, for `celeriac plan` and the console."""

from collections.abc import Iterator

import msgspec
lazy from celery import Celery

from celeriac.plan import Plan, Policy, pool_with_profile_defaults
from celeriac.plan.executors import TIME_LIMITS
from celeriac.plan.inheritance import Combination, parts_of
from celeriac.plan.schema import format_toml_value
from celeriac.plan.tables.partial import written_settings
from celeriac.plan.time_limits import time_limit_from_setting
lazy from celeriac.executors.time_limits import may_task_be_routed_to_queues
lazy from celeriac.protocols import BoundTask
lazy from celeriac.tasks.declarations import statements_in_code
lazy from celeriac.tasks.policy import combine_with_plan

#: The app's settings that apply to a task whose policy lacks these.
_APP_SETTINGS = {"priority": "task_default_priority", "results.ignore": "task_ignore_result"}


class Setting(msgspec.Struct, frozen=True, omit_defaults=True):
    """One setting of a task's policy.

    Attributes:
        name: Its key, such as "queue" or "retry.limit".
        value: Its value as a plan file writes it.
        entry: The `[tasks]` entry that it comes from, or None for code.
        base: The base class that it comes from, if any.
        default: The pool or the app's setting that it comes from, if any.
    """

    name: str
    value: str
    entry: str | None
    base: str | None = None
    default: str | None = None

    @property
    def origin(self) -> str:
        """Where it comes from, in words."""
        if self.default is not None:
            return self.default
        if self.base is not None:
            return f"the base class {self.base}"
        return "the code" if self.entry is None else f'[tasks."{self.entry}"]'


def read_settings(plan: Plan, app: Celery | None) -> dict[str, tuple[Setting, ...]]:
    """Return the settings of each task that has any. An entry that applies to no known task is listed itself."""
    settings = {}
    if app is not None:
        names = sorted(name for name in app.tasks if not name.startswith("celery."))
        settings = {name: settings_of_task(plan, app, name) for name in names}
    applied = {entry for name in settings for entry in plan.entries.matching(name)}
    for entry in plan.tasks:
        if entry not in applied:
            settings[entry] = settings_of_task(plan, None, entry)
    return {name: found for name, found in settings.items() if found}


def settings_of_task(plan: Plan, app: Celery | None, task_name: str) -> tuple[Setting, ...]:
    """Return a task's policy, and then what Celery's task options, the pools and the app add to it.

    For a task that the app does not have, this returns what the plan says.
    """
    if app is None or task_name not in app.tasks:
        return tuple(_settings_of(plan.entries.combine(task_name)))
    task = app.tasks[task_name]
    found = {each.name: each for each in _settings_of(combine_with_plan(app, task))}
    for statement in reversed(statements_in_code(task)):
        if statement.are_options:
            # `max_retries` alone does not enable automatic retries.
            options = {
                name: value
                for name, value in statement.settings.items()
                if value is not None and name != "retry"
            }
            origins = dict.fromkeys([*options, "results.ignore"], statement)
            for each in _settings_of(Combination(Policy(**options), origins)):
                found.setdefault(each.name, each)
    defaults = [each for each in _list_defaults(plan, app, task) if each.name not in found]
    return (*found.values(), *dict.fromkeys(defaults))


def _list_defaults(plan: Plan, app: Celery, task: BoundTask) -> Iterator[Setting]:
    for pool_name, pool in plan.pools.items():
        if not may_task_be_routed_to_queues(app, task, pool.queues):
            continue
        for name in TIME_LIMITS:
            if limit := getattr(pool_with_profile_defaults(pool), name):
                yield Setting(name, format_toml_value(limit), None, default=f"[pools.{pool_name}]")
            elif limit := time_limit_from_setting(app.conf[f"task_{name}"]):
                yield Setting(name, format_toml_value(limit), None, default=f"the app's task_{name}")
    for name, setting in _APP_SETTINGS.items():
        if value := app.conf[setting]:
            yield Setting(name, format_toml_value(value), None, default=f"the app's {setting}")


def _settings_of(combination: Combination) -> Iterator[Setting]:
    for name, value in written_settings(combination.policy).items():
        parts = {f"{name}.{part}": item for part, item in parts_of(value).items()}
        for key, item in (parts or {name: value}).items():
            # Only `retry.limit` can be written as None.
            text = format_toml_value("unlimited" if item is None else item)
            origin = combination.origins[key]
            yield Setting(key, text, origin.entry, origin.base)
