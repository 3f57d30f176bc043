"""The filters that select tasks by what they wait for or hold up. They read what the health checks count."""

from contextlib import closing

from celeriac.control.listing.dead_parts import find_chords_with_dead_parts
from celeriac.control.listing.filters import TaskMatch, TaskQuery
from celeriac.control.policies.pausing import pause_id
from celeriac.coordination.permits import task_id_of_ticket
from celeriac.flow.context import FlowContext
from celeriac.flow.ordered.ordering import OrderedKeys
from celeriac.plan import Plan
from celeriac.runtime import System


def select_by_cause(system: System, query: TaskQuery, matches: list[TaskMatch]) -> list[TaskMatch]:
    """Return the tasks that meet a query's `blocked_by` and `chord`."""
    if query.blocked_by is not None:
        matches = _select_blocked(system.plan, query.blocked_by, matches)
    if query.chord is not None and matches:
        chords = (chord for chord in find_chords_with_dead_parts(system) if chord.task == query.chord)
        parts = {letter.id for chord in chords for letter in chord.letters}
        matches = [match for match in matches if match.letter and match.letter.id in parts]
    return matches


def _select_blocked(plan: Plan, cause: str, matches: list[TaskMatch]) -> list[TaskMatch]:
    blocked = [(match, match.pending) for match in matches if match.pending and match.pending.reason]
    if not blocked:
        return []
    with closing(FlowContext(plan)) as context:
        context.overrides.refresh()
        pauses = context.overrides.active_pauses()
        stopped = _read_calls_of_stopped_keys(context)
    pause_ids = {target: pause_id(target, pause.since) for target, pause in pauses.items()}
    selected = []
    for match, task in blocked:
        causes = {stopped.get(task.id, task.reason)}
        if task.reason == "pause" and task.blocked_by in pause_ids:
            causes.add(pause_ids[task.blocked_by])
        if cause in causes:
            selected.append(match)
    return selected


def _read_calls_of_stopped_keys(context: FlowContext) -> dict[str, str]:
    """Return the ids of the calls that wait behind a stopped ordered key, each with a cause such as "order-letter"."""
    held = OrderedKeys(context).find_held_keys()
    causes = {limit: f"order-{group.cause}" for group in held.groups for limit in group.limits}
    if not causes:
        return {}
    parked = context.permits.iter_parked_messages(context.names.prefix, None)
    return {task_id_of_ticket(call.ticket): causes[call.limit] for call in parked if call.limit in causes}
