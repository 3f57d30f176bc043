"""The part of `celeriac plan` that shows each task's policy, and where each setting comes from."""

from collections.abc import Iterator, Mapping

import msgspec
lazy from celery import Celery

from celeriac.cli.output import echo, print_table
from celeriac.plan import Plan, Policy
from celeriac.plan.inheritance import parts_of
from celeriac.plan.schema import format_toml_value
from celeriac.plan.tables.partial import written_settings
from celeriac.tasks.stages import policy_of


class Setting(msgspec.Struct, frozen=True):
    """One setting of a task's policy.

    Attributes:
        name: Its key, such as "queue" or "retry.limit".
        value: Its value as a plan file writes it.
        entry: The `[tasks]` entry that it comes from, or None for the task's code.
    """

    name: str
    value: str
    entry: str | None


def read_settings(plan: Plan, app: Celery | None) -> dict[str, tuple[Setting, ...]]:
    """Return the settings of each task that has any. An entry that applies to no known task is listed itself."""
    tasks = {} if app is None else dict(sorted(app.tasks.items()))
    policies = {name: policy_of(task) for name, task in tasks.items() if not name.startswith("celery.")}
    applied = {entry for name in policies for entry in plan.entries.matching(name)}
    policies |= {entry: policy for entry, policy in plan.policies.items() if entry not in applied}
    settings = {name: tuple(_settings_of(plan, name, policy)) for name, policy in policies.items()}
    return {name: found for name, found in settings.items() if found}


def _settings_of(plan: Plan, task: str, policy: Policy) -> Iterator[Setting]:
    origins = plan.entries.origins(task)
    for name, value in written_settings(policy).items():
        parts = {f"{name}.{part}": item for part, item in parts_of(value).items()}
        for key, item in (parts or {name: value}).items():
            # Only `retry.limit` can be written as None.
            yield Setting(key, format_toml_value("unlimited" if item is None else item), origins.get(key))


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
    return "the code" if setting.entry is None else f'[tasks."{setting.entry}"]'
