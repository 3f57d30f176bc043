"""A probe for each of a plan's stores. It creates and changes nothing, and raises if the store is unavailable."""

from collections.abc import Callable, Iterable
from concurrent.futures import wait
from contextlib import closing, suppress
from functools import partial
from itertools import islice
from typing import Any

from celeriac.app.pending_stores import PendingTasks
from celeriac.connections.sql import open_engine_if_database_exists
from celeriac.control.broker import open_searchable_admin
from celeriac.control.storage.outbox import read_outbox_report
from celeriac.control.storage.spool import read_spool_report
from celeriac.coordination import LeaseTerm, open_coordination, tables_exist
from celeriac.errors import AppError, CeleriacError, ResultsError
from celeriac.payloads.store import OUTAGE_KEY, open_objects
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.plan.stores import Store, StoreName
from celeriac.records import DeadLetterStore, LetterCount, LetterFilter
from celeriac.records.database import has_current_schema
from celeriac.redaction import redacted
from celeriac.runtime import System
from celeriac.schedule.leadership import beat_lease_name
from celeriac.system.deadlines import start_call
from celeriac.transports.registry import probe_broker
from celeriac.transports.settings import BrokerSettings

#: Longer than the timeout at start-up, because concurrent probes compete for the CPU.
CONNECT_TIMEOUT_S = 5.0
#: An id that no real task has.
_NO_TASK = "celeriac-doctor"
_SAMPLE_SIZE = 200


def find_unavailable_stores(
    system: System, stores: Iterable[Store], timeout_s: float = 8.0
) -> dict[Store, str]:
    """Probe stores concurrently, and return why each unavailable one is so. A missing app is not an outage."""
    probes = {store: start_call(partial(PROBES[store.name], system), own_thread=True) for store in stores}
    late = wait(probes.values(), timeout_s).not_done
    reasons = {}
    for store, probe in probes.items():
        if probe in late:
            reasons[store] = f"no answer within {timeout_s:g}s"
        elif (error := probe.exception()) is not None and not isinstance(error, AppError):
            reasons[store] = redacted(first_line_of_error(error))
            # An outage needs no explanation, but a refusal lasts until someone applies its fix.
            if type(error) is ResultsError and error.fix:
                reasons[store] += f" ({error.fix})"
    return reasons


def first_line_of_error(error: BaseException) -> str:
    """Format an error as one line."""
    message = error.message if isinstance(error, CeleriacError) else str(error)
    line = next((line.strip() for line in message.splitlines() if line.strip()), "")
    return line.removesuffix(".") or type(error).__name__


def probe_plan_broker(plan: Plan) -> None:
    """Connect to the broker that is in use."""
    if not capabilities_of(plan.broker).has_server:
        # Unlike a connection, the admin does not create a missing file.
        with open_searchable_admin(plan) as admin:
            admin.queues()
    elif reason := probe_broker(BrokerSettings.from_plan(plan), CONNECT_TIMEOUT_S):
        raise ConnectionError(reason)


def probe_result_backend(system: System) -> bool:
    """Read a result that does not exist. Return False if there is no backend, or its file has not been created."""
    app: Any = system.app
    url = str(app.conf.result_backend or "")
    if url.startswith("sqlite:"):
        with open_engine_if_database_exists(url.partition("?")[0], system.plan.folder) as engine:
            if engine is None:
                return False
    elif not url or url.startswith("disabled"):
        return False
    # Celery creates one backend per thread, so turning off its retries affects only this probe.
    app.backend.always_retry = False
    app.backend.get_task_meta(_NO_TASK)
    return True


def count_unresolved_letters(plan: Plan) -> list[LetterCount]:
    """Count the waiting dead letters by reason, task and queue."""
    if not has_current_schema(plan.state, plan.folder):
        return []
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        return records.grouped_counts(LetterFilter(states=("waiting",)))


def read_beat_lease(plan: Plan) -> LeaseTerm | None:
    """Return the lease of the beat that leads, if one does."""
    if not tables_exist(plan.coordination, plan.folder):
        return None
    with closing(open_coordination(plan.coordination, plan.folder)) as store:
        return store.current_lease(beat_lease_name(plan.name))


def probe_payload_store(system: System) -> None:
    """List the store, and read what workers report. An unmounted directory looks unused, unless a task refers to it."""
    plan = system.plan
    objects, is_used = open_objects(plan), False
    if next(objects.list(), None) is None:
        with suppress(CeleriacError), PendingTasks(system) as pending:
            is_used = any(
                message.payload_reference for message in islice(pending.broker.messages(), _SAMPLE_SIZE)
            )
    if is_used and next(objects.list(), None) is None:
        raise FileNotFoundError(
            "it is empty or not mounted here, although pending tasks have their arguments in it"
        )
    with suppress(CeleriacError):  # The coordination store has its own probe.
        if tables_exist(plan.coordination, plan.folder):
            with closing(open_coordination(plan.coordination, plan.folder)) as store:
                if report := store.load_document(plan.name + OUTAGE_KEY):
                    raise OSError(report.value.decode())


PROBES: dict[StoreName, Callable[[System], object]] = {
    "broker": lambda system: probe_plan_broker(system.plan),
    "results": probe_result_backend,
    "state": lambda system: count_unresolved_letters(system.plan),
    "coordination": lambda system: read_beat_lease(system.plan),
    "outbox": read_outbox_report,
    "spool": lambda system: read_spool_report(system.plan),
    "payloads": probe_payload_store,
}
