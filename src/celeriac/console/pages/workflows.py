"""Chains, groups and chords, drawn as graphs."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import msgspec

from celeriac.console.context import ConsoleContext
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.control.search import lifecycle_state
from celeriac.control.workflows import (
    Node,
    Workflow,
    add_queued_and_lost_tasks,
    build_workflow,
    has_unreceived_later_steps,
)
from celeriac.records import RunRecord

_MAX_WORKFLOWS = 50
#: The size and spacing of the boxes, in pixels.
_WIDTH, _HEIGHT, _GAP_X, _GAP_Y = 210, 46, 60, 18


class WorkflowLine(msgspec.Struct, frozen=True, kw_only=True):
    """A workflow with its most recently active task. `state` is "waiting" if that task has steps left to run."""

    root_id: str
    task: str | None
    state: str
    seen_at: float


class WorkflowList(msgspec.Struct, frozen=True, kw_only=True):
    """The most recently active workflows. `are_kept` is whether the plan records history."""

    workflows: tuple[WorkflowLine, ...]
    are_kept: bool


class NodePosition(NamedTuple):
    """The position of a step in the drawing."""

    x: int
    y: int
    node: Node


def list_workflows(context: ConsoleContext, _: PageRequest) -> PageContent:
    """List the most recently active workflows."""

    def read_recent_workflows() -> tuple[WorkflowLine, ...]:
        latest: dict[str, RunRecord] = {}
        for run in context.history.recent_workflow_runs(_MAX_WORKFLOWS * 4):
            description = run.run.description
            is_root = description.root_id in (None, run.run.task_id)
            latest.setdefault(
                (description.group_id if is_root else description.root_id) or run.run.task_id, run
            )
        return tuple(
            WorkflowLine(
                root_id=root_id,
                task=run.run.description.task,
                state="waiting" if has_unreceived_later_steps(context.history, run) else lifecycle_state(run),
                seen_at=run.outcome.seen_at,
            )
            for root_id, run in list(latest.items())[:_MAX_WORKFLOWS]
        )

    lines = context.cached_read("workflows", read_recent_workflows, stale_s=5.0).value_or_raise()
    return PageContent(WorkflowList(workflows=lines, are_kept=context.history.is_recording_enabled))


def show_workflow(context: ConsoleContext, request: PageRequest) -> PageContent:
    """Show one chain, group or chord as a graph."""
    member_id = request.path["root"]
    recorded = build_workflow(context.history, member_id)
    current = context.cached_read(
        ("workflow", member_id, recorded.count, recorded.seen_at),
        lambda: add_queued_and_lost_tasks(context.plan, context.app(), recorded),
    )
    graph = current.value or recorded
    boxes = _lay_out_graph_nodes(graph.nodes)
    edges = [
        (boxes[before].x + _WIDTH, boxes[before].y + _HEIGHT // 2, box.x, box.y + _HEIGHT // 2)
        for box in boxes.values()
        for before in box.node.after
    ]
    return PageContent(
        graph,
        {
            "boxes": list(boxes.values()),
            "edges": edges,
            "width": max(box.x for box in boxes.values()) + _WIDTH + 2,
            "height": max(box.y for box in boxes.values()) + _HEIGHT + 2,
            "box_size": (_WIDTH, _HEIGHT),
            "live_error": current.error,
        },
    )


def _lay_out_graph_nodes(nodes: tuple[Node, ...]) -> dict[int, NodePosition]:
    """Compute the pixel position of each workflow step, using one column for each depth in the graph."""
    rows: Counter[int] = Counter()
    boxes = {}
    for node in nodes:
        boxes[node.number] = NodePosition(
            node.depth * (_WIDTH + _GAP_X) + 1, rows[node.depth] * (_HEIGHT + _GAP_Y) + 1, node
        )
        rows[node.depth] += 1
    return boxes


SECTION = ConsoleSection(
    [
        PageRoute(
            "/workflows",
            "workflows.html",
            list_workflows,
            "The most recently active workflows",
            WorkflowList,
            "/workflows",
        ),
        PageRoute(
            "/workflows/{root}",
            "workflow.html",
            show_workflow,
            "A workflow's steps, by the id of any of its tasks or groups",
            Workflow,
            "/workflows",
        ),
    ]
)
