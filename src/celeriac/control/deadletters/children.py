"""Lets the parent of a `call` wait for the replay of a child that has become a dead letter.

A child's failure is recorded for itself and for the steps that follow it. A replay withdraws those records before it
is published, so a parent that runs in the meantime finds the children unfinished instead of raising the old error.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from celery import states

from celeriac.deadletters.call import read_canvas
from celeriac.deadletters.chord_retention import may_be_in_chord
from celeriac.errors import CoordinationError
from celeriac.flow import get_flow_control
from celeriac.records import LetterFilter
from celeriac.steps.children.reports import later_steps

if TYPE_CHECKING:
    from celery import Celery

    from celeriac.records import DeadLetterStore, Letter

_LETTERS_PER_READ = 500


def reopen_child(app: Celery, letter: Letter) -> None:
    """Make a dead letter's caller wait for its replay. During an outage, the caller fails as before it."""
    if letter.described.caller is None:
        return
    dependencies = get_flow_control(app).dependencies
    with suppress(CoordinationError):
        dependencies.reopen_children(_own_ids(letter))
        dependencies.reopen_children(_later_ids(app, letter), are_after_chord=may_be_in_chord(letter))


def fail_child_again(app: Celery, letter: Letter) -> None:
    """Undo `reopen_child` for a replay that was not sent."""
    if letter.described.caller is None:
        return
    flow = get_flow_control(app)
    task_ids = [*_later_ids(app, letter), *_own_ids(letter)]
    with suppress(CoordinationError):
        ends = zip(task_ids, flow.dependencies.read_recorded_states(task_ids), strict=True)
        flow.end_children([task_id for task_id, state in ends if not state], states.FAILURE)


def children_first(records: DeadLetterStore, ids: Sequence[str]) -> list[str]:
    """Reorder letter ids so that each child precedes its caller. Other letters keep their order."""
    task_of: dict[str, str] = {}
    caller_of: dict[str, str] = {}
    for start in range(0, len(ids), _LETTERS_PER_READ):
        chunk = tuple(ids[start : start + _LETTERS_PER_READ])
        for letter in records.find_for_list(LetterFilter(ids=chunk), len(chunk)):
            if letter.task_id:
                task_of[letter.id] = letter.task_id
                if caller := letter.described.caller:
                    caller_of[letter.task_id] = caller
    # A task's height is the length of the longest line of selected children below it.
    heights: dict[str, int] = {}
    for task_id in caller_of:
        line = [task_id]
        while (caller := caller_of.get(line[-1])) and caller not in line:
            heights[caller] = max(heights.get(caller, 0), len(line))
            line.append(caller)
    return sorted(ids, key=lambda letter_id: heights.get(task_of.get(letter_id, ""), 0))


def _own_ids(letter: Letter) -> list[str]:
    message = letter.to_message()
    return [message.id, *map(str, message.calls or ())]


def _later_ids(app: Celery, letter: Letter) -> list[str]:
    canvas = read_canvas(letter, app)
    return later_steps(canvas.get("chain"), canvas.get("chord"))
