"""Chains, groups and chords, drawn as graphs."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from itertools import islice
from typing import NamedTuple

import msgspec

from celeriac.console.context import ConsoleContext
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.control.listing.workflows import (
    Node,
    Workflow,
    add_queued_and_lost_tasks,
    build_workflow,
    has_unreceived_later_steps,
)
from celeriac.control.runs import lifecycle_state
from celeriac.errors import ConsoleError
from celeriac.message.user_data import Public
from celeriac.pending.states import UNFINISHED
from celeriac.records import RunRecord

_MAX_WORKFLOWS = 50
#: A filter searches this many of the newest tasks that are part of a workflow.
_FILTERED_RUNS = 5000
_STATES = ("failed", "unfinished", "succeeded")
#: The size and spacing of the boxes, in pixels.
_WIDTH, _HEIGHT, _GAP_X, _GAP_Y = 210, 46, 60, 18


class WorkflowLine(msgspec.Struct, frozen=True, kw_only=True):
    """A workflow with its failed, unfinished or latest task. `state` is "waiting" if steps are left to run."""

    root_id: Public[str]
    task: Public[str | None]
    state: Public[str]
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


class StepBar(NamedTuple):
    """A step on the time axis. `offset_s` counts from the start of the workflow."""

    node: Node
    offset_s: float
    wait_s: float
    run_s: float


def list_workflows(context: ConsoleContext, request: PageRequest) -> PageContent:
    """List the most recently active workflows, optionally only those that have a certain task or state."""
    text, state = request.query.get("task", "").strip().lower(), request.query.get("state", "")
    if state not in ("", *_STATES):
        raise ConsoleError("CONSOLE-018", f'Unknown state "{state}".', known=_STATES, fix="use one of these")

    def read_recent_workflows() -> tuple[WorkflowLine, ...]:
        members: defaultdict[str, list[RunRecord]] = defaultdict(list)
        for run in context.history.recent_workflow_runs(
            _FILTERED_RUNS if text or state else _MAX_WORKFLOWS * 4
        ):
            description = run.run.description
            is_root = description.root_id in (None, run.run.task_id)
            members[(description.group_id if is_root else description.root_id) or run.run.task_id].append(run)
        lines = (
            _summarize_workflow(context, root_id, runs)
            for root_id, runs in members.items()
            if any(text in (run.run.description.task or "").lower() for run in runs)
        )
        return tuple(islice((line for line in lines if state in ("", _tab_of(line.state))), _MAX_WORKFLOWS))

    lines = context.cached_read(
        ("workflows", text, state), read_recent_workflows, stale_s=5.0
    ).value_or_raise()
    return PageContent(
        WorkflowList(workflows=lines, are_kept=context.history.is_recording_enabled),
        {"filters": {"task": text, "state": state}, "states": _STATES, "searched": _FILTERED_RUNS},
    )


def _summarize_workflow(context: ConsoleContext, root_id: str, runs: list[RunRecord]) -> WorkflowLine:
    """Describe a workflow by a task that has failed, or else by an unfinished one, or else by the latest."""
    run = min(runs, key=lambda run: _STATES.index(_tab_of(lifecycle_state(run))))
    is_waiting = run.outcome.state == "succeeded" and has_unreceived_later_steps(context.history, run)
    return WorkflowLine(
        root_id=root_id,
        task=run.run.description.task,
        state="waiting" if is_waiting else lifecycle_state(run),
        seen_at=runs[0].outcome.seen_at,
    )


def _tab_of(state: str) -> str:
    if state in ("waiting", *UNFINISHED):
        return "unfinished"
    return "succeeded" if state in ("succeeded", "merged") else "failed"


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
    bars = _lay_out_time_bars(graph.nodes, time.time())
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
            "bars": bars,
            "total_s": max((bar.offset_s + bar.wait_s + bar.run_s for bar in bars), default=0.0),
            "width": max(box.x for box in boxes.values()) + _WIDTH + 2,
            "height": max(box.y for box in boxes.values()) + _HEIGHT + 2,
            "box_size": (_WIDTH, _HEIGHT),
            "live_error": current.error,
        },
    )


def _lay_out_time_bars(nodes: tuple[Node, ...], now: float) -> list[StepBar]:
    timed = sorted(((node.timing, node) for node in nodes if node.timing), key=lambda each: each[0].sent_at)
    bars = []
    for timing, node in timed:
        ended_at = timing.ended_at if timing.ended_at and node.is_over else now
        started_at = timing.started_at or ended_at
        bars.append(
            StepBar(
                node,
                timing.sent_at - timed[0][0].sent_at,
                max(started_at - timing.sent_at, 0.0),
                max(ended_at - started_at, 0.0),
            )
        )
    return bars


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
            query={
                "task": "Text in the name of any of its tasks.",
                "state": '"failed", "unfinished" or "succeeded".',
            },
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
