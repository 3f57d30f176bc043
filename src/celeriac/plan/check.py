"""Checking: proving a plan as a whole, the same whether it came from a file or from Python."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from celeriac.errors import PlanError
from celeriac.plan import extras
from celeriac.plan.document import read_text
from celeriac.plan.kinds import fields_of
from celeriac.plan.lines import locate
from celeriac.plan.model import Plan
from celeriac.plan.places import FilePlaces, PythonPlaces, layout_of
from celeriac.plan.report import Places, PlanPath, Report, raise_errors
from celeriac.plan.rules import (
    addresses,
    batches,
    console,
    deploying,
    flow,
    limits,
    names,
    observing,
    queues,
    schedules,
    security,
    tasks,
)
from celeriac.plan.shape import Shape


def check(plan: Plan, task_names: Iterable[str] | None = None, *, installed: bool = False) -> list[PlanError]:
    """Return every problem of a plan, errors and warnings, in the order of its file.

    task_names: the tasks the app knows; None: globs and scheduled tasks are not held against them.
    installed: whether this environment is to have the packages of every process of the plan.
    """
    report = Report(_places_of(plan))
    values = {name: getattr(plan, name) for name in fields_of(Plan)}
    if plan.brokers:
        values["broker"] = plan.brokers
    fields = Shape(report, typed=True).plan(values)
    # What does not have its type is left out here, so that the rules read only typed values.
    typed = Plan(**fields, folder=plan.folder, source=plan.source, environment=plan.environment)
    report_contradictions(typed, report, None if task_names is None else frozenset(task_names))
    if installed:
        extras.judge(typed, report)
    return report.problems()


def check_calls(plan: Plan, refused: Mapping[str, str]) -> list[PlanError]:
    """Return the schedules whose tasks do not take what they would be called with. refused: schedule → why."""
    report = Report(_places_of(plan))
    for name, why in refused.items():
        schedule = plan.schedules[name]
        report.add(
            ("schedules", name, "kwargs" if schedule.kwargs else "args" if schedule.args else "task"),
            "PLAN-064",
            f"{schedule.task} does not take these arguments, so it would never be sent: {why}.",
            fix="write args and kwargs as the task's signature has them",
        )
    return report.problems()


def check_targets(plan: Plan) -> list[PlanError]:
    """Return what containers would lack, and what several hosts would each have for themselves; all are warnings."""
    report = Report(_places_of(plan))
    deploying.judge_targets(plan, report)
    return report.problems()


def verify(plan: Plan, task_names: Iterable[str] | None = None) -> Plan:
    """Return the plan back if it holds together.

    Raises: PlanError with every error; warnings stop nothing.
    """
    raise_errors(check(plan, task_names))
    return plan


def report_contradictions(plan: Plan, report: Report, task_names: Collection[str] | None = None) -> None:
    """Report what does not fit together in a plan whose values have their types."""
    names.judge(plan, report)
    addresses.judge(plan, report)
    queues.judge(plan, report, task_names)
    limits.judge(plan, report)
    deploying.judge(plan, report)
    tasks.judge(plan, report)
    flow.judge(plan, report)
    batches.judge(plan, report)
    observing.judge(plan, report)
    console.judge(plan, report)
    schedules.judge(plan, report, task_names)
    security.judge(plan, report)


def _places_of(plan: Plan) -> Places:
    if plan.source is None:
        return PythonPlaces()
    source = plan.source

    def lines() -> dict[PlanPath, int]:
        try:
            return locate(read_text(source))
        except PlanError:
            # The file is gone since; its keys still say where.
            return {}

    return FilePlaces(source, layout_of(source), lines, plan.environment)
