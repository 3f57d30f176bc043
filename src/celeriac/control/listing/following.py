"""Follows the id that a chain, a group or a chord has returned to the tasks that it stands for.

A chain returns the id of its last step, and a chord that of its body. No store has such a task until the earlier ones
have succeeded, but their messages name it. The id of a step in the middle stands for that step and those after it.
The id of a callback, or of one member of a later group, stands only for that task.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import closing
from dataclasses import dataclass, field

from celery import Celery

from celeriac.control.history import History
from celeriac.control.listing.membership import (
    MAX_RUNS,
    UNSEARCHABLE,
    decode_pending_messages,
    upcoming_steps,
)
from celeriac.errors import RecordsError
from celeriac.message.canvas import (
    MAX_STEPS,
    callback_ids,
    enclosing_canvas_ids,
    task_ids_from_stage,
    upcoming_stage_ids,
    upcoming_task_ids,
)
from celeriac.plan import Plan
from celeriac.records import FINAL, PlannedStep, RunFilter, RunRecord


@dataclass
class CanvasTasks:
    """The ids of the unfinished tasks that one id stands for."""

    sent: set[str] = field(default_factory=set)
    unsent: set[str] = field(default_factory=set)


def follow_ids(plan: Plan, app: Celery, names: Collection[str]) -> tuple[dict[str, CanvasTasks], list[str]]:
    """Return the tasks of each id that belongs to a canvas, and a sentence for each gap in the search."""
    wanted = set(names)
    found: defaultdict[str, CanvasTasks] = defaultdict(CanvasTasks)
    gaps: list[str] = []
    for message, body in decode_pending_messages(plan, app, gaps):
        later = upcoming_task_ids(body)
        for name in wanted & {message.id, str(message.headers.get("group")), *enclosing_canvas_ids(body)}:
            found[name].sent.add(message.id)
            found[name].unsent |= later
        for name in wanted & upcoming_stage_ids(body):
            found[name].unsent |= task_ids_from_stage(body, name)
        for name in wanted & (later | callback_ids(body)):
            found[name].unsent.add(name)
    is_searchable = UNSEARCHABLE not in gaps
    gaps = [gap for gap in gaps if gap != UNSEARCHABLE]
    # The history also knows the tasks that have been acknowledged early, or whose broker cannot be searched.
    try:
        recorded = _find_recorded_runs(plan, wanted)
    except RecordsError as error:
        recorded = {}
        gaps.append(f"The history was not searched: {error.message}")
    for name, runs in recorded.items():
        _add_runs(found[name], name, runs, is_searchable=is_searchable)
        if not is_searchable and any(run.run.description.group_id for run in runs):
            gaps.append(UNSEARCHABLE)
    return dict(found), list(dict.fromkeys(gaps))


def _find_recorded_runs(plan: Plan, names: set[str]) -> dict[str, list[RunRecord]]:
    if plan.records is None:
        return {}
    found = {}
    with closing(History(plan)) as history:
        tasks = history.page(RunFilter(task_ids=tuple(names)), len(names))
        for name in names - {run.run.task_id for run in tasks}:
            searches = (RunFilter(group_id=name), RunFilter(planned_id=name))
            if runs := [run for wanted in searches for run in history.search(wanted, MAX_RUNS).runs]:
                found[name] = runs
    return found


def _add_runs(tasks: CanvasTasks, name: str, runs: list[RunRecord], *, is_searchable: bool) -> None:
    recorded = {run.run.task_id for run in runs}
    for run in runs:
        is_live = run.outcome.state not in FINAL
        may_have_queued_step = run.outcome.state == "succeeded" and not is_searchable
        if not (is_live or may_have_queued_step):
            continue
        later = {step.task_id for step in upcoming_steps(run) if step.task_id}
        if not _is_enclosed_by(run, name):
            tasks.unsent |= _announced_ids_from_step(run, name) - recorded
            continue
        tasks.unsent |= later - recorded
        if is_live:
            tasks.sent.add(run.run.task_id)


def _is_enclosed_by(run: RunRecord, name: str) -> bool:
    """Return whether an id is that of the whole chain, group or chord that a task is part of."""
    if name == run.run.description.group_id:
        return True
    steps = upcoming_steps(run)
    stage = _stage_with_id(steps, name)
    if not stage:
        return False
    # This is the group around the task's own chain. A later group of one task looks the same.
    if _is_one_task(stage) and stage[0].group_id == name:
        return True
    may_have_more_steps = len(steps) >= MAX_STEPS
    return not may_have_more_steps and stage[0].stage == max(step.stage for step in steps)


def _announced_ids_from_step(run: RunRecord, name: str) -> set[str]:
    steps = upcoming_steps(run)
    stage = _stage_with_id(steps, name)
    if not stage:
        return {name} & {step.task_id for step in steps}
    return {step.task_id for step in steps if step.task_id and step.stage >= stage[0].stage}


def _stage_with_id(steps: Sequence[PlannedStep], name: str) -> list[PlannedStep]:
    """Return the steps of the stage that an id names as a whole. One member of a group names no stage."""
    for step in steps:
        if name not in (step.task_id, step.group_id):
            continue
        stage = [other for other in steps if other.stage == step.stage]
        if step.group_id == name or _is_one_task(stage):
            return stage
    return []


def _is_one_task(stage: Sequence[PlannedStep]) -> bool:
    return sum(step.count for step in stage) == 1
