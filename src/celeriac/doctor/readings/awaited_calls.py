"""The errors of the calls that have stopped ordered keys."""

from contextlib import closing

from celeriac.flow.ordered.ordering import HeldKeys
from celeriac.plan import Plan
from celeriac.records import DeadLetterStore, RunStore
from celeriac.records.database import has_current_schema


def read_errors_of_awaited_calls(plan: Plan, held: HeldKeys) -> dict[str, str]:
    """Return by task id the last error of the call that each group's first key is waiting for, if it has one."""
    waits = [group.sample[0].wait for group in held.groups]
    if not waits or not has_current_schema(plan.state, plan.folder):
        return {}
    errors = {}
    with closing(DeadLetterStore(plan.state, plan.folder)) as store:
        letters = store.get_all([wait.letter for wait in waits if wait.letter])
    with closing(RunStore(plan.state, plan.folder)) as runs:
        for wait in waits:
            if letter := letters.get(wait.letter or ""):
                errors[wait.task_id] = letter.short_error
            elif (record := runs.get(wait.task_id)) and record.run.mishap:
                errors[wait.task_id] = record.run.mishap.error or ""
    return errors
