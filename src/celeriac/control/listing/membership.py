"""Decides which tasks make up a workflow.

Tasks belong together if they share a group, if one announces the other as a later step, or if one waits for the other
in `call`. A common root is not enough, because every task that calls `delay()` passes its root on.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from celery import Celery
from kombu.serialization import prepare_accept_content
from msgspec.structs import replace

from celeriac.app.pending_stores import PendingTasks
from celeriac.app.pending_stores.revoking import to_kombu_message
from celeriac.control.history import History
from celeriac.errors import CeleriacError
from celeriac.message import TaskMessage
from celeriac.message.canvas import upcoming_canvas_tasks, upcoming_task_ids
from celeriac.message.description import ERRBACK
from celeriac.plan import Plan
from celeriac.records import RUN_STATES, PlannedStep, RunFilter, RunRecord
from celeriac.runtime import System
from celeriac.security import message_guard_of

MAX_RUNS = 5000
UNSEARCHABLE = "This broker cannot be searched, so queued members of a group may still run."
UNDECODABLE = "Some pending messages cannot be decoded here, and may belong to a workflow."
#: The most searches without an index that one workflow may need.
_MAX_SEARCHES = 40
#: Few runs have these states, so a search for them reaches much further back.
_UNSETTLED = tuple(state for state in RUN_STATES if state not in ("succeeded", "revoked", "expired"))


class Members(NamedTuple):
    """The recorded tasks of a workflow.

    Attributes:
        runs: The tasks. A task that is part of no workflow is the only one.
        relatives: All runs that were read by id, including the others with the same root.
        is_cut: Whether more tasks are unfinished or dead than were read.
    """

    runs: list[RunRecord]
    relatives: dict[str, RunRecord]
    is_cut: bool


def upcoming_steps(run: RunRecord) -> tuple[PlannedStep, ...]:
    """Return the steps that a task has announced."""
    return run.detail("steps") or ()


def group_ids(run: RunRecord) -> set[str]:
    """Return the ids of a task's group and of the groups that follow it."""
    return set(filter(None, (run.run.description.group_id, *(step.group_id for step in upcoming_steps(run)))))


def linked_ids(run: RunRecord) -> set[str]:
    """Return the ids of a task, its group, its caller, and the tasks and groups that follow it."""
    later = (step.task_id for step in upcoming_steps(run))
    return set(filter(None, (run.run.task_id, run.described.caller, *later, *group_ids(run))))


def first_run(runs: Sequence[RunRecord]) -> RunRecord:
    """Return the task with which a workflow began."""
    ids = {run.run.task_id for run in runs}
    return min(
        runs,
        key=lambda run: (
            not run.run.description.is_full or run.run.description.parent_id in ids,
            run.outcome.began_at,
        ),
    )


def workflow_name(runs: Sequence[RunRecord]) -> str | None:
    """Name a workflow after its first task and its last step. Return None if the runs are no workflow."""
    first = first_run(runs)
    if all(len(linked_ids(run)) == 1 for run in runs) and not any(
        event.suspension == "call" for event in first.run.history
    ):
        return None
    last = sorted(upcoming_steps(first), key=lambda step: step.stage)[-1:]
    return " → ".join([first.run.description.task or "?", *(step.task for step in last)])


def recent_workflows(history: History, limit: int) -> list[list[RunRecord]]:
    """Return a sample of the tasks of each recent workflow, and of older ones that are dead or unfinished."""
    sample = [
        run
        for wanted in (RunFilter(), RunFilter(states=_UNSETTLED))
        for run in history.recent_workflow_runs(limit, wanted)
    ]
    known = {run.run.task_id: run for run in sample}
    ids = tuple(_neighbour_ids(sample) - known.keys())[:MAX_RUNS]
    known |= {run.run.task_id: run for run in history.page(RunFilter(task_ids=ids), MAX_RUNS)}
    # Celery sends errbacks as a group. They are shown with the task that has failed.
    parts = (runs for runs in _split(known.values()) if first_run(runs).described.role != ERRBACK)
    return [runs for runs in parts if workflow_name(runs)]


def find_members(history: History, member_id: str) -> Members:
    """Return the workflow that has a task, a group or a later step with this id."""
    known: dict[str, RunRecord] = {}
    runs: list[RunRecord] = []
    read_ids, read_roots, searched, is_cut = set[str](), set[str](), set[RunFilter](), False
    while True:
        ids = {member_id, *_neighbour_ids(runs)} - read_ids - known.keys()
        roots = {run.run.description.root_id or run.run.task_id for run in runs} - read_roots
        searches = [it for it in _searches(member_id, runs) if it not in searched]
        filters = searches[: _MAX_SEARCHES - len(searched)]
        searched.update(filters)
        filters += [RunFilter(task_ids=tuple(ids)[: 2 * MAX_RUNS])] if ids else []
        filters += [RunFilter(root_ids=tuple(roots)[: 2 * MAX_RUNS])] if roots else []
        if not filters:
            return Members(runs, known, is_cut)
        read_ids, read_roots = read_ids | ids, read_roots | roots
        for wanted in filters:
            page = history.search(wanted, MAX_RUNS)
            known |= {run.run.task_id: run for run in page.runs}
            if page.looked_through or len(page.runs) == MAX_RUNS:
                page = history.search(replace(wanted, states=_UNSETTLED), MAX_RUNS)
                known |= {run.run.task_id: run for run in page.runs}
                is_cut |= bool(page.looked_through) or len(page.runs) == MAX_RUNS
        parts = _split(known.values())
        runs = next((part for part in parts if any(member_id in linked_ids(run) for run in part)), [])


def find_pending_members(
    plan: Plan, app: Celery, linked: set[str], limit: int | None = None
) -> tuple[dict[str, tuple[set[str], set[str]]], list[str]]:
    """Return the links and later steps of each pending task that is linked to these ids, and the search's gaps."""
    found = {}
    gaps: list[str] = []
    for count, (stored, body) in enumerate(islice(decode_pending_messages(plan, app, gaps), limit), 1):
        later = upcoming_task_ids(body)
        groups = (stored.headers.get("group"), *(step[-1] for step in upcoming_canvas_tasks(body)))
        if links := linked & {stored.id, *later, *(it for it in groups if isinstance(it, str))}:
            found[stored.id] = links, later
        if count == limit:
            gaps.append(f"Only {limit:,} pending messages were read.")
    return found, list(dict.fromkeys(gaps))


def decode_pending_messages(plan: Plan, app: Celery, gaps: list[str]) -> Iterator[tuple[TaskMessage, object]]:
    """Yield each pending message with its decoded body, and add what could not be read to `gaps`."""
    guard = message_guard_of(app)
    accept = prepare_accept_content(app.conf.accept_content)
    for stored in _pending_messages(plan, app, gaps):
        try:
            message = to_kombu_message(stored)
            message.accept = accept
            if guard is not None:
                guard.unprotect_in_place(message)
            body = message.decode()
        except Exception:  # Each serializer and decompressor has its own exception classes.
            body = None
            gaps.append(UNDECODABLE)
        yield stored, body


def _pending_messages(plan: Plan, app: Celery, gaps: list[str]) -> Iterator[TaskMessage]:
    with PendingTasks(System.loaded(plan, app)) as pending:
        for store in pending.stores:
            try:
                if store is not pending.broker:
                    yield from store.messages()
                elif pending.broker.admin.is_searchable:
                    # Unlike `messages`, this includes those that workers are holding.
                    yield from (match.to_message() for match in pending.broker.admin.iter_messages())
                else:
                    gaps.append(UNSEARCHABLE)
            except CeleriacError as error:
                gaps.append(f"The {store.name} was not searched: {error.message}")


def _searches(member_id: str, runs: Sequence[RunRecord]) -> list[RunFilter]:
    """Return the filters for the members of groups, which share no root if they were sent from outside a task."""
    if not runs:
        return [RunFilter(group_id=member_id), RunFilter(planned_id=member_id)]
    names = dict.fromkeys(name for run in runs if not run.described.caller for name in group_ids(run))
    return [it for name in names for it in (RunFilter(group_id=name), RunFilter(planned_id=name))]


def _neighbour_ids(runs: Sequence[RunRecord]) -> set[str]:
    earlier = (name for run in runs for name in (run.run.description.parent_id, run.run.description.root_id))
    return set(filter(None, earlier)).union(*map(linked_ids, runs))


def _split(runs: Iterable[RunRecord]) -> list[list[RunRecord]]:
    """Partition runs into the sets that are linked to each other."""
    leaders: dict[str, str] = {}

    def leader_of(name: str) -> str:
        while (above := leaders.setdefault(name, name)) != name:
            leaders[name] = name = leaders[above]
        return name

    runs = list(runs)
    for run in runs:
        for name in linked_ids(run):
            leaders[leader_of(name)] = leader_of(run.run.task_id)
    parts: defaultdict[str, list[RunRecord]] = defaultdict(list)
    for run in runs:
        parts[leader_of(run.run.task_id)].append(run)
    return list(parts.values())
