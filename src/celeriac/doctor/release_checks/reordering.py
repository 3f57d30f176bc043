"""Finds the changes to a plan after which new `ordered` calls would not wait for the earlier ones."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from celeriac.flow.context import FlowContext
from celeriac.flow.messages import decode_stored_message
from celeriac.flow.ordered.lines import Member


class OrderChange(NamedTuple):
    """A task whose calls would get other permit queues. `has_calls` says whether the old ones are in use."""

    task: str
    reason: str
    has_calls: bool


def find_order_changes(context: FlowContext) -> Iterator[OrderChange]:
    """Compare a new plan with the store, which is not changed. Raises `CoordinationError` during an outage."""
    lines = context.lines
    lines.load()
    waiting = list(_members_with_waiting_calls(context))
    # The record lacks the tasks of a release that did not keep it.
    for task, before in {each.task: each for each in (*waiting, *lines.members)}.items():
        if lines.entry_of(task) is not None and (reason := _compare(before, lines.describe(task))):
            prefix = context.names.permit_queue_name("task", before.line)
            is_waiting = any(each.line == before.line for each in waiting)
            yield OrderChange(task, reason, is_waiting or bool(context.permits.active_limit_names(prefix, 1)))


def find_new_orders(context: FlowContext, queued_tasks: Iterable[str]) -> Iterator[OrderChange]:
    """Find the tasks that become ordered while the broker has calls that hold no turn."""
    lines = context.lines
    lines.load()
    recorded = {member.task for member in lines.members}
    for task in sorted(set(queued_tasks) - recorded):
        if (entry := lines.entry_of(task)) is None:
            continue
        prefix = context.names.permit_queue_name("task", lines.name_of(entry))
        if not context.permits.active_limit_names(prefix, 1):
            yield OrderChange(task, "its queued calls have no place in the order yet", has_calls=False)


def _compare(before: Member, after: Member) -> str | None:
    is_same_argument = before.position is not None and before.position == after.position
    is_renamed = is_same_argument and _path_within_argument(before) == _path_within_argument(after)
    if before.key != after.key and not is_renamed:
        return f"its key changes from {before.key or 'none'} to {after.key or 'none'}"
    if before.line != after.line:
        return (
            f'its entry changes from "{before.entry.removesuffix("=")}" to "{after.entry.removesuffix("=")}"'
        )
    return None


def _path_within_argument(member: Member) -> str:
    return (member.key or "").partition(".")[2]


def _members_with_waiting_calls(context: FlowContext) -> Iterator[Member]:
    names = context.names
    permits = context.permits
    labels = [label for label in permits.groups_with_parked_tasks() if label.startswith(names.prefix)]
    for label in labels:
        kind, line, _ = names.parse_group_label(label)
        if kind != "task":
            continue
        for limit in permits.limits_of_parked_group(label, 1):
            for first in permits.first_parked_messages(limit, 1):
                task = decode_stored_message(first.message).name
                yield Member(task=task, entry=line, line=line, key=context.policy_for_task(task).key)
