"""Discards the dead letters of the calls that a request has cancelled, once it has dealt with the others."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager

lazy from celery import Celery

from celeriac.connections.sql import open_engine_if_database_exists
from celeriac.control.acting import Actor, acting_as, audited_action, note_task_names, operating_system_user
from celeriac.control.deadletters.service import DeadLetterService
from celeriac.endings import Report, reporting
from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.plan import Plan
from celeriac.runtime import System, runtime_of
from celeriac.units import format_count


@contextmanager
def cancelling_request(system: System) -> Iterator[Report]:
    """Make the endings in the block one request, which discards the letters of its dead calls afterwards."""
    with reporting() as report:
        yield report
        if report.dead or report.unknown or report.parents:
            with closing(DeadLetterService(system)) as letters:
                letters.discarder.end_dead_calls(report)


def discard_letters(
    app: Celery, dead: Collection[str], unknown: Collection[str], parents: Mapping[str, float]
) -> bool:
    """Discard letters for a request that is no operator's action, such as a newer call. Return False to be retried."""
    plan = runtime_of(app).plan
    try:
        if not (dead or parents or _has_records(plan)):
            return True
        with reporting() as report, closing(DeadLetterService(System.loaded(plan, app))) as letters:
            report.dead.update(dead)
            report.unknown.update(unknown)
            report.parents.update(parents)
            discarded = letters.discarder.end_dead_calls(report)
        if discarded:
            about = format_count(len(discarded), "cancelled call")
            with acting_as(Actor(operating_system_user())), audited_action(plan, "discard", about) as entry:
                entry.note("letters", *(letter.id for letter in discarded))
                note_task_names(letter.task for letter in discarded)
    except CeleriacError as error:
        emit("tasks", "steps.children_left", task_id=min([*dead, *unknown, *parents]), error=error.message)
        return False
    return not report.errors


def _has_records(plan: Plan) -> bool:
    with open_engine_if_database_exists(plan.state, plan.folder) as engine:
        return engine is not None
