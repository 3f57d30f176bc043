"""The steps and the output of the items of a map, whose later runs skip the items that have finished."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from msgspec.structs import replace

from celeriac.steps.runs.current import steps_of
from celeriac.steps.runs.scopes import BLOCKING, SCOPE, drive
from celeriac.steps.runs.task_run import TaskRun

#: The argument that has the items. The steps of each are named like "it[3]/charge".
_ITEMS = "it"
#: The loop that keeps the stream values of the finished items.
_LOOP = "items"
#: The checkpoint of a failed map. It has no value if its replay cannot skip the finished items.
FINISHED_ITEMS = "finished items"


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


def have_items_left_traces(run: TaskRun) -> bool:
    """Return whether the items have used steps or have streamed."""
    if run.output is not None and run.output.serial:
        return True
    if run.steps is None or not run.steps.session.is_open:
        return False
    journal = run.steps.journal
    return len(journal) > (journal.find(FINISHED_ITEMS) is not None)


def note_finished_items(run: TaskRun, done: int, total: int, value: object | None) -> None:
    """Note the checkpoint of a map that is about to fail. The end of the run stores it.

    Raises:
        CeleriacError: If the store is unavailable, or the value cannot be stored.
    """
    steps = steps_of(run)
    if steps is None:
        return
    steps.session.take_over()
    if not steps.session.journal_is_ours:
        return
    entry = steps.journal.find(FINISHED_ITEMS) or steps.new_entry(FINISHED_ITEMS, "each")
    entry = replace(entry, done=done, total=total, value=None)
    steps.journal.note(entry)
    if value is not None:
        steps.journal.note(replace(entry, value=steps.codec.encode(value, FINISHED_ITEMS)))


def read_finished_items(run: TaskRun) -> Any:
    """Return the value that `note_finished_items` got in an earlier run, or None."""
    steps = steps_of(run)
    if steps is None:
        return None
    steps.open_or_defer()
    entry = steps.journal.find(FINISHED_ITEMS)
    if entry is None or entry.value is None:
        return None
    return steps.codec.decode(entry.value, FINISHED_ITEMS)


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
