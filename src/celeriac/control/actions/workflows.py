"""Replays or cancels a workflow as a whole, by applying the bulk actions to its tasks in the right order."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from celery import states

from celeriac.app.brokers import supports_remote_control
from celeriac.app.pending import PendingTasks
from celeriac.control.actions import bulk
from celeriac.control.actions.operations import OperationProgress
from celeriac.control.fleet.worker_queries import open_remote_control
from celeriac.control.letters import DeadLetterService
from celeriac.control.listing.membership import find_members, linked_ids, upcoming_steps
from celeriac.control.runs import History
from celeriac.flow import get_flow_control
from celeriac.history.canvas import upcoming_canvas_tasks, upcoming_task_ids
from celeriac.pending import TaskFilter
from celeriac.plan import Plan
from celeriac.records import FINAL, RunRecord
from celeriac.steps.ending import awaited_children

if TYPE_CHECKING:
    from celery import Celery

#: How long a replay waits for the children of a dead parent.
_CHILDREN_TIMEOUT_S = 900.0
#: About how long the history takes to show what a worker has done.
_HISTORY_LAG_S = 1.0
_CUT = "The workflow may have more tasks than were read. Repeat the action."


def make_workflow_replay_job(
    plan: Plan, app: Celery, history: History, letters: DeadLetterService, member_id: str
) -> bulk.BulkJob:
    """Return an operation that replays a workflow's dead tasks. A parent follows once its children have succeeded."""

    def replay(progress: OperationProgress) -> None:
        members, flow = find_members(history, member_id), get_flow_control(app)
        if members.is_cut:
            progress.record_failure(_CUT)
        # The body of a chord that has lost its tasks is a dead letter without a run.
        ids = [
            *(it.run.task_id for it in members.runs if it.outcome.state == "dead"),
            *_unrecorded(members.runs),
        ]
        left = [task_id for task_id in ids if letters.waiting_letter_ids_of_tasks([task_id])]
        parents = {it: ids for it, ids in awaited_children(flow, left).items() if set(ids) & set(left)}
        deadline = time.monotonic() + _CHILDREN_TIMEOUT_S
        progress.set_total(0)
        while left:
            waiting = {
                it
                for it in left
                if states.FAILURE in flow.dependencies.read_recorded_states(parents.get(it, ()))
            }
            ready, left = [it for it in left if it not in waiting], [it for it in left if it in waiting]
            bulk.make_task_replay_or_discard_job(plan, letters, "replay", bulk.selection(ready))(progress)
            children = [child for parent in left for child in parents[parent] if child not in left]
            if not left or time.monotonic() > deadline or letters.waiting_letter_ids_of_tasks(children):
                break
            progress.raise_if_stop_requested()
            time.sleep(_HISTORY_LAG_S)
        for parent in left:
            progress.record_failure(
                f"Task {parent} is still dead, because its children have not succeeded. Replay the workflow again."
            )

    return bulk.audited(plan, replay)


def make_workflow_cancellation_job(plan: Plan, app: Celery, history: History, member_id: str) -> bulk.BulkJob:
    """Return an operation that cancels a workflow's unfinished tasks, and the steps that have not been sent yet."""
    handled: set[str] = set()
    revoked: set[str] = set()

    def cancel_once(progress: OperationProgress) -> list[str]:
        members = find_members(history, member_id)
        live = {run.run.task_id for run in members.runs if run.outcome.state not in FINAL}
        # A parent cancels its own children. Those that it calls afterwards are its compensation.
        runs = [run for run in members.runs if run.described.caller not in live | handled]
        ids, unsent, gaps = _find_unfinished(plan, app, runs)
        if (unsent := unsent - revoked - handled) and supports_remote_control(app):
            # Otherwise a task that cannot be interrupted would go on to start them.
            with open_remote_control(plan, app) as control:
                control.revoke(sorted(unsent))
        bulk.make_task_cancellation_job(plan, lambda: app, bulk.selection(sorted(ids - handled)))(progress)
        handled.update(ids)
        revoked.update(unsent)
        return [*gaps, _CUT] if members.is_cut else gaps

    def cancel(progress: OperationProgress) -> None:
        cancel_once(progress)
        # A worker may have taken a task from a store that was still to be searched.
        time.sleep(_HISTORY_LAG_S)
        for gap in cancel_once(progress):
            progress.record_failure(gap)

    return bulk.audited(plan, cancel)


def _unrecorded(runs: Sequence[RunRecord]) -> set[str]:
    planned = {step.task_id for run in runs for step in upcoming_steps(run) if step.task_id}
    return planned - {run.run.task_id for run in runs}


def _find_unfinished(
    plan: Plan, app: Celery, runs: Sequence[RunRecord]
) -> tuple[set[str], set[str], list[str]]:
    """Return the ids of the tasks that have been sent, those of the later steps, and what was not searched."""
    linked, later = set[str]().union(*map(linked_ids, runs)), _unrecorded(runs)
    ids = {run.run.task_id for run in runs if run.outcome.state not in FINAL}
    flow, dead = get_flow_control(app), [run.run.task_id for run in runs if run.outcome.state == "dead"]
    for children in awaited_children(flow, dead).values():
        ends = zip(children, flow.dependencies.read_recorded_states(children), strict=True)
        later.update(child for child, state in ends if not state)
    linked |= later
    with PendingTasks(plan, lambda: app) as pending:
        held = pending.scan(TaskFilter(), states=["staged", "blocked"])
        ids |= {it.id for it in held.tasks if linked & {it.id, it.described and it.described.group_id}}
        gaps = list(map(str, held.gaps))
        if not pending.broker.admin.is_searchable:
            # The next step may be in a queue.
            ids |= later & {
                step.task_id
                for run in runs
                for step in upcoming_steps(run)
                if run.outcome.state == "succeeded" and step.stage == 0
            }
            if any(
                run.run.description.group_id or any(it.group_id for it in upcoming_steps(run)) for run in runs
            ):
                gaps.append("This broker cannot be searched, so queued members of a group may still run.")
            return ids, later - ids, gaps
        for message in pending.broker.admin.iter_messages():
            following, groups = set[str](), set[str]()
            with suppress(ValueError, RecursionError):  # The body may be encrypted or compressed.
                body = json.loads(message.body)
                following = upcoming_task_ids(body)
                groups = {step[-1] for step in upcoming_canvas_tasks(body) if isinstance(step[-1], str)}
            if not linked.isdisjoint((message.task_id, message.group, *following, *groups)):
                ids.add(message.task_id)
                later |= following
    return ids, later - ids, gaps
