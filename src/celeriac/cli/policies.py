"""The part of `celeriac plan` that shows each task's policy, and where each setting comes from."""

from collections.abc import Iterator, Mapping

import msgspec
lazy from celery import Celery

from celeriac.cli.output import echo, print_table
from celeriac.plan import Plan
from celeriac.plan.inheritance import Combination, parts_of
from celeriac.plan.schema import format_toml_value
from celeriac.plan.tables.partial import written_settings
lazy from celeriac.tasks.policy import combine_with_plan


class Setting(msgspec.Struct, frozen=True, omit_defaults=True):
    """One setting of a task's policy.

    Attributes:
        name: Its key, such as "queue" or "retry.limit".
        value: Its value as a plan file writes it.
        entry: The `[tasks]` entry that it comes from, or None for code.
        base: The base class that it comes from, if any.
    """

    name: str
    value: str
    entry: str | None
    base: str | None = None


def read_settings(plan: Plan, app: Celery | None) -> dict[str, tuple[Setting, ...]]:
    """Return the settings of each task that has any. An entry that applies to no known task is listed itself."""
    combined = {}
    if app is not None:
        names = sorted(name for name in app.tasks if not name.startswith("celery."))
        combined = {name: combine_with_plan(app, app.tasks[name]) for name in names}
    applied = {entry for name in combined for entry in plan.entries.matching(name)}
    combined |= {entry: plan.entries.combine(entry) for entry in plan.tasks if entry not in applied}
    settings = {name: tuple(_settings_of(combination)) for name, combination in combined.items()}
    return {name: found for name, found in settings.items() if found}


def _settings_of(combination: Combination) -> Iterator[Setting]:
    for name, value in written_settings(combination.policy).items():
        parts = {f"{name}.{part}": item for part, item in parts_of(value).items()}
        for key, item in (parts or {name: value}).items():
            # Only `retry.limit` can be written as None.
            text = format_toml_value("unlimited" if item is None else item)
            origin = combination.origins[key]
            yield Setting(key, text, origin.entry, origin.base)


def print_settings(settings: Mapping[str, tuple[Setting, ...]]) -> None:
    """Print one table for each set of tasks that have the same settings from the same entries."""
    tasks_by_settings: dict[tuple[Setting, ...], list[str]] = {}
    for task, found in settings.items():
        tasks_by_settings.setdefault(found, []).append(task)
    for found, tasks in tasks_by_settings.items():
        echo()
        for task in tasks:
            echo(task, bold=True)
        print_table(
            ["setting", "from", "value"], [(each.name, _describe_origin(each), each.value) for each in found]
        )


def _describe_origin(setting: Setting) -> str:
    if setting.base is not None:
        return f"the base class {setting.base}"
    return "the code" if setting.entry is None else f'[tasks."{setting.entry}"]'
