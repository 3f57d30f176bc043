"""`patched`, with which a task tells the calls that had passed a change in its code from those that had not."""

import math

from msgspec.structs import replace

from celeriac.steps.arguments import current_steps
from celeriac.steps.journals.documents import NEW_CODE, OLD_CODE, PATCH
from celeriac.steps.runs.run import ResumableRun
from celeriac.steps.runs.scopes import BLOCKING, drive


def patched(name: str) -> bool:
    """Return False if this call had already passed this line before the line was added, and otherwise True.

    Put the new code under `if celeriac.patched(name):`, and any code that it replaces under `else:`. The answer is
    stored, so it is the same in every later run and wherever the task asks again. In a loop's body, each item has its
    own answer, unless the task has asked before the loop. Outside a worker, it is True.

    Args:
        name: Identifies the change. Use a string literal, so that `celeriac check --pending` can find it.
    """
    steps = current_steps(name)
    if steps is None:
        return True
    drive(steps.open(BLOCKING))
    full_name = steps.names.full_name(PATCH + name)
    entry = steps.journal.find(PATCH + name) or steps.journal.find(full_name)
    if entry is None:
        # Beside other coroutines, the steps that have come further may be theirs.
        is_known_to_be_new = not steps.stopper.is_main_caller() and name in steps.journal.head.patches
        branch = NEW_CODE if is_known_to_be_new or not _has_come_further(steps) else OLD_CODE
        entry = replace(steps.new_entry(full_name, "step"), shown=branch, finished_at=steps.now())
        # The next checkpoint stores it. Until then, another run would find the same entries and the same answer.
        steps.journal.note(entry)
    return entry.shown == NEW_CODE


def _has_come_further(steps: ResumableRun) -> bool:
    """Return whether an earlier run has begun a step after all those that this run has reached."""
    entries = [entry for entry in steps.journal.earlier_entries if not (entry.patch or entry.is_timeout)]
    last_order = last_ended = -1
    last_failed_at = -math.inf
    for position, entry in enumerate(entries):
        if entry.step in steps.journal.unreached:
            continue
        last_order = max(last_order, entry.order)
        if entry.finished_at is not None:
            last_ended = position
        if entry.is_failure:
            last_failed_at = max(last_failed_at, entry.started_at + entry.duration_s)
    # The steps inside a finished or failed step also begin after it, but no later run reaches them.
    return any(
        entry.order > last_order
        and (position > last_ended or entry.finished_at is None)
        and entry.started_at >= last_failed_at
        for position, entry in enumerate(entries)
    )
