"""The refusals that a plan's processes would meet, found before they are deployed. Nothing is written."""

from collections.abc import Iterator
from contextlib import suppress
from typing import get_args

from celery import Celery

from celeriac.app.checks.local_files import find_stores_on_erased_disk, find_unnamed_coordination_store
from celeriac.app.checks.startup import Start, find_misplaced_stores, find_missing_name, find_unsafe_servers
from celeriac.app.deployment.broker_notes import TIMEOUT_S
from celeriac.app.deployment.occupancy import OCCUPIED_STORES, occupancy_of
from celeriac.app.deployment.queue_owners import QueueOwners
from celeriac.app.deployment.store_record import RECORDED_STORES, StoreRecord
from celeriac.coordination import open_coordination
from celeriac.errors import OtherStore, PlanError, Severity, StartRefused
from celeriac.plan import Plan
from celeriac.plan.default_files import ends_before_broker, is_development, store_named
from celeriac.plan.stores import StoreName, main_stores_of
from celeriac.runtime import Role, start_checks_of
from celeriac.transports.settings import BrokerSettings

#: How long `check` waits for the records of each server. Unlike a send, it has no customer waiting.
_PATIENCE_S = 10.0


def forecast_from_plan(plan: Plan, app: Celery | None) -> list[PlanError]:
    """Return the refusals that follow from the plan and from this host. This needs no server.

    One that depends on this container or directory is a warning, because the processes may run elsewhere.
    """
    names: list[StoreName] = ["broker", "state", "outbox", "payloads"]
    starts = []
    if app is not None and (checks := start_checks_of(app)) is not None:
        names += checks.list_needed_stores(app, "worker")
        has_beat = bool(app.conf.beat_schedule)
        roles = [role for role in get_args(Role) if role != "beat" or has_beat]
        starts = [
            Start(app, plan, role, tuple(checks.list_needed_stores(app, role)), TIMEOUT_S) for role in roles
        ]
    problems = [_as_problem(error) for error in find_stores_on_erased_disk(plan, names)]
    problems += map(_as_problem, find_missing_name(plan))
    severity: Severity = "warning" if is_development(plan) else "error"
    problems += [_as_problem(error, severity) for error in find_unnamed_coordination_store(plan, app)]
    problems += [_as_problem(error, "warning") for start in starts for error in find_misplaced_stores(start)]
    if plan.sending.spool is not None and ends_before_broker(plan, "spool"):
        problems.append(_unused_spool_warning(plan))
    first: dict[tuple[str, str | None], PlanError] = {}
    for problem in problems:
        first.setdefault((problem.code, problem.at), problem)
    return list(first.values())


def forecast_from_servers(plan: Plan) -> list[PlanError]:
    """Return the refusals that follow from the servers' settings and records, as far as they respond."""
    _import_drivers(plan)
    unsafe = find_unsafe_servers(plan, ("broker", "coordination", "results"), TIMEOUT_S)
    return [*map(_as_problem, unsafe), *forecast_from_records(plan, _PATIENCE_S)]


def _import_drivers(plan: Plan) -> None:
    """Import them before any timeout starts, which a busy machine would use up. This does not connect."""
    with suppress(Exception):  # Each client library has its own errors. Asking the broker fails again.
        _ = BrokerSettings.from_plan(plan).create_connection(TIMEOUT_S).transport
    for store in main_stores_of(plan):
        if store.name in RECORDED_STORES and not store.is_local:
            with suppress(Exception):
                open_coordination(store.url, plan.folder).close()


def forecast_from_records(plan: Plan, timeout_s: float = TIMEOUT_S) -> Iterator[PlanError]:
    """Yield the refusals that follow from what running and earlier processes have recorded."""
    record = StoreRecord(plan, timeout_s)
    owners = QueueOwners(record)
    if not record.is_available:
        return
    yield from map(_as_problem, record.find_refusals(RECORDED_STORES, needed=()))
    for name in RECORDED_STORES:
        other = record.compare(name, is_needed=True, is_starting=True)
        if other is not None and other.is_on_other_host:
            message = f"{other.message} A process that needs it would be refused on this disk."
            yield PlanError(other.code, message, at=other.at, fix=other.fix, severity="warning")
    if rival := owners.find_rival() or owners.find_foreign_tasks():
        yield _as_problem(rival)
    for occupied in OCCUPIED_STORES:
        occupancy = occupancy_of(plan, occupied, timeout_s)
        copied = occupancy.find_copied_work()
        if copied and not (rival and rival.at == copied.at):
            yield _as_problem(copied)
        try:
            occupancy.require_no_rival()
        except OtherStore as error:
            yield _as_problem(error)


def _as_problem(error: StartRefused, severity: Severity = "error") -> PlanError:
    return PlanError(error.code, error.message, at=error.at, fix=error.fix, severity=severity)


def _unused_spool_warning(plan: Plan) -> PlanError:
    spool = store_named(plan, "spool")
    return PlanError(
        "PLAN-961",
        "the spool is not used here, because its unsent tasks would end with this container.",
        at=spool.key,
        fix=f"mount a volume at {spool.folder}",
        severity="warning",
    )
