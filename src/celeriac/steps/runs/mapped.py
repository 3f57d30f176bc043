"""The steps and the output of the items of a map, whose later runs skip the items that have finished."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from celeriac.steps.runs.run import steps_of
from celeriac.steps.runs.scopes import BLOCKING, SCOPE, drive
from celeriac.steps.runs.task_run import TaskRun

#: The argument that has the items. The steps of each are named like "it[3]/charge".
_ITEMS = "it"
#: The loop that keeps the stream values of the finished items.
_LOOP = "items"


@contextmanager
def item_scope(run: TaskRun, position: int) -> Iterator[None]:
    """Give the steps and the stream values in the block names of their own. This makes no request."""
    steps = steps_of(run)
    assert steps is not None
    scope = steps.new_scope(_ITEMS, kind="mapped", item=position)
    token = SCOPE.set(scope)
    try:
        yield
    except BaseException:
        scope.has_raised = True
        steps.names.release_names(scope)
        raise
    finally:
        scope.has_ended = True
        SCOPE.reset(token)
        # The end of an item's coroutine is not the end of the map.
        steps.stopper.is_ending = False


def keep_output_of_items(run: TaskRun, done: int) -> None:
    """Store a checkpoint if the map has streamed, so that its next run keeps the values of the finished items."""
    steps = run.steps
    if steps is None or not steps.output.serial:
        return
    drive(steps.open(BLOCKING))
    if not steps.session.journal_is_ours:
        return
    entry = replace(steps.journal.find(_LOOP) or steps.new_entry(_LOOP, "each"), done=done)
    steps.journal.note(steps.output.commit(entry, steps.new_scope(_LOOP), steps.journal, lambda _: False))
    drive(steps.write(BLOCKING))
