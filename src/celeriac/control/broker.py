"""The state of the queues and their consumers, compared with the plan."""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager

import msgspec
from msgspec.structs import replace

from celeriac import records
from celeriac.app.pending_stores import PendingTasks
from celeriac.app.pending_stores.broker import BrokerPendingStore
from celeriac.app.pending_stores.demand import read_paused_queues
from celeriac.control.fleet.worker_queries import (
    UnreadableReplies,
    find_workers_without_celeriac,
    query_consumed_queues,
    query_worker_states,
)
from celeriac.control.stand_in_apps import create_app_without_tasks
from celeriac.coordination import DocumentReader, open_document_reader
from celeriac.errors import AppError, BrokerError, BrokerUnavailable, CeleriacError
from celeriac.internals.python import cached_property
from celeriac.message.user_data import Public
from celeriac.pending import BlockedReason, PendingCounts, UnavailableStore
from celeriac.plan import Plan, Queue
from celeriac.plan.brokers import capabilities_of
from celeriac.runtime import System
from celeriac.system.alive import process_may_be_alive
from celeriac.transports.admin import (
    DELAYED,
    BrokerAdmin,
    ConsumerState,
    QueueState,
    is_control_or_event_queue,
    name_consumer_after_its_worker,
)
from celeriac.transports.generic import QueueUnavailable, inspection_unsupported_error
from celeriac.transports.readings import ServerState
from celeriac.transports.registry import open_admin, read_server
from celeriac.transports.settings import BrokerSettings, management_url_of
lazy from celeriac.flow.interventions.overrides import Pause

__all__ = [
    "NO_VIEW",
    "QueueOverview",
    "QueueReport",
    "all_consumers",
    "count_consumers_by_queue",
    "count_dead_letters",
    "is_consumer_alive",
    "is_control_or_event_queue",
    "list_live_consumers",
    "open_searchable_admin",
    "queue_consumer_count",
    "queue_reports_without_dead_letter_counts",
    "queue_states_with_consumer_counts",
    "queues",
    "read_overview_of_available_queues",
    "read_paused_queues",
    "read_queue_overview",
    "require_celeriac_workers",
]

#: The error code for a broker that cannot list its messages or consumers.
NO_VIEW = "BROKER-012"


class QueueReport(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of one queue, across all stores. A count that is None is unknown.

    Attributes:
        ready: Tasks that are waiting for a worker.
        delayed: Scheduled tasks, which are waiting for a time.
        unacked: Tasks that workers have reserved or are running.
        blocked: Tasks that are waiting for a limit, a batch, a dependency or an event, or that are paused.
        blocked_by: The number of blocked tasks for each reason.
        staged: Tasks that were accepted but have not reached the broker.
        staged_in: The number of staged tasks in each store.
        oldest_age_s: The age of the oldest ready task, if there is one and the broker reports it.
        oldest_blocked_s: The age of the oldest blocked task.
        max_wait_s: The plan's `max_wait`.
        is_late: The oldest ready task is older than `max_wait`, and the queue is not paused.
        is_unread: The queue has pending tasks and no consumer, and is not paused.
        consumers: The number of workers that consume from the queue.
        letters: The queue's dead letters that are waiting for a decision.
        is_declared: The plan declares the queue.
        paused_at: When the queue was paused. None if it is not, or if the coordination store is unavailable.
        paused_until: When the pause ends by itself.
        unseen: One sentence for each store that could not be counted.
        is_estimated: Some counts come from a sample, because the queue is long.
        runnable: The tasks that another worker could start now, as autoscaling counts them. 0 if the queue is paused.
    """

    name: Public[str]
    ready: int
    delayed: int | None
    unacked: int | None
    oldest_age_s: float | None
    max_wait_s: float | None
    max_length: int | None
    is_late: bool
    is_unread: bool
    consumers: int | None
    letters: int | None
    is_declared: bool
    paused_at: float | None = None
    paused_until: float | None = None
    blocked: int | None = 0
    blocked_by: dict[BlockedReason, int] = {}
    oldest_blocked_s: float | None = None
    staged: int | None = 0
    staged_in: dict[str, int] = {}
    unseen: Public[tuple[str, ...]] = ()
    is_estimated: bool = False
    runnable: int = 0

    @property
    def waiting(self) -> int:
        """The number of tasks that no worker is holding, in the stores that could be counted."""
        return self.ready + (self.delayed or 0) + sum(self.blocked_by.values()) + sum(self.staged_in.values())


class QueueOverview(msgspec.Struct, frozen=True):
    """The counts of all stores, and the report for each queue.

    Attributes:
        census: The counts, and the stores that did not answer.
        queues: The reports, or an empty list if the broker is unavailable.
        broker_error: Why the broker is unavailable.
    """

    census: PendingCounts
    queues: list[QueueReport]
    broker_error: BrokerError | None = None


@contextmanager
def open_searchable_admin(plan: Plan) -> Iterator[BrokerAdmin]:
    """Open a `BrokerAdmin` for a broker whose messages can be listed, and close it after the block.

    Raises:
        BrokerError: If the broker is not searchable or is unreachable.
    """
    if not capabilities_of(plan.broker).has_view:
        raise inspection_unsupported_error(plan.broker)
    with closing(open_admin(BrokerSettings.from_plan(plan))) as admin:
        yield admin


def read_queue_overview(system: System, letters: Mapping[str, int] | None = None) -> QueueOverview:
    """Count the tasks of all stores. Unlike `queues`, this also returns a result if the broker is unavailable.

    Args:
        system: The plan and its app.
        letters: The number of waiting dead letters by queue, or None to leave it unknown.
    """
    with closing(QueueReader(system)) as reader:
        return reader.read(letters)


class QueueReader:
    """Reads the queues repeatedly on the same connections. Thread-safe."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._plan = system.plan
        self._lock = threading.Lock()
        self._idle: PendingTasks | None = None
        self._is_closed = False

    @cached_property
    def documents(self) -> DocumentReader:
        """The reader of the coordination store's documents, such as the pauses."""
        return open_document_reader(self._plan.coordination, self._plan.folder)

    def read_pauses(self) -> dict[str, Pause]:
        """Return the paused queues, or none if the coordination store is unusable."""
        try:
            return read_paused_queues(self._plan, self.documents) or {}
        except CeleriacError:
            return {}

    def read(self, letters: Mapping[str, int] | None = None) -> QueueOverview:
        """Return the same as `read_queue_overview`."""
        system = self._system
        if system.has_app and relies_on_workers_for_queue_names(system.plan):
            system = system.with_plan(_add_queues_named_by_workers(system))
        plan = system.plan
        # A concurrent caller opens its own connections instead of waiting for a store that hangs.
        with self._lock:
            pending, self._idle = self._idle, None
        if pending is None:
            pending = PendingTasks(
                system if system.has_app else System(plan, lambda: create_app_without_tasks(plan))
            )
        is_kept = False
        try:
            overview = _read_overview(system, pending, letters, self.read_pauses)
            is_reusable = not (
                overview.broker_error or overview.census.gaps or relies_on_workers_for_queue_names(plan)
            )
            with self._lock:
                if is_reusable and self._idle is None and not self._is_closed:
                    self._idle, is_kept = pending, True
            return overview
        finally:
            if not is_kept:
                pending.close()

    def close(self) -> None:
        """Close the connections."""
        with self._lock:
            pending, self._idle, self._is_closed = self._idle, None, True
        if pending is not None:
            pending.close()
        if "documents" in self.__dict__:
            self.documents.close()


def _read_overview(
    system: System,
    pending: PendingTasks,
    letters: Mapping[str, int] | None,
    read_pauses: Callable[[], Mapping[str, Pause]],
) -> QueueOverview:
    plan = system.plan
    pending_counts = pending.count()
    try:
        for gap in pending_counts.gaps:
            if gap.store == pending.broker.name:
                raise gap.error
        states = {state.name: state for state in queue_states_with_consumer_counts(system, pending.broker)}
    except BrokerError as error:
        return QueueOverview(pending_counts, [], error)
    pauses = read_pauses()
    names = dict.fromkeys([*plan.queues, plan.letters.queue, *sorted({*states, *pending_counts.queues})])
    if plan.observing:
        del names[plan.letters.queue]
    reports = []
    for name in names:
        state = states.get(name) or QueueState(
            name=name, ready=0, consumers=queue_consumer_count(plan, {}, name)
        )
        dead = None if letters is None else letters.get(name, 0)
        reports.append(_build_queue_report(plan, state, pending_counts, dead, pauses.get(name)))
    return QueueOverview(pending_counts, reports)


def relies_on_workers_for_queue_names(plan: Plan) -> bool:
    """Return whether only the workers can name the queues, because neither the plan nor the broker lists them."""
    return plan.observing and capabilities_of(plan.broker).has_management_api and not management_url_of(plan)


def _add_queues_named_by_workers(system: System) -> Plan:
    plan = system.plan
    try:
        names = query_consumed_queues(plan, system.app)
    except BrokerError:
        return plan  # The caller reports an outage when it counts the queues.
    return replace(plan, queues={name: Queue() for name in names})


def read_overview_of_available_queues(
    system: System, letters: Mapping[str, int] | None = None
) -> QueueOverview:
    """Like `read_queue_overview`, but still report the plan's available queues if some others are unavailable.

    Each unavailable queue is omitted from the reports, and is listed in `pending_counts.gaps`.
    """
    plan = system.plan
    complete = read_queue_overview(system, letters)
    if not isinstance(complete.broker_error, QueueUnavailable):
        return complete
    gaps = [gap for gap in complete.census.gaps if gap.store != BrokerPendingStore.name]
    states: list[QueueState] = []
    settings = BrokerSettings.from_plan(plan)
    with closing(open_admin(settings)) as admin:
        for name in settings.queues:
            try:
                states += admin.queues([name])
            except QueueUnavailable as error:
                gaps.append(UnavailableStore(BrokerPendingStore.name, BrokerPendingStore.states, error))
            except BrokerError:
                return complete
    if len(states) == len(settings.queues):
        # The unavailable queue is not in the plan, or it has just returned.
        gaps = list(complete.census.gaps)
    pending_counts, pauses = (
        PendingCounts(complete.census.counts, tuple(gaps)),
        read_paused_queues(plan) or {},
    )
    reports = [
        _build_queue_report(
            plan,
            state,
            pending_counts,
            None if letters is None else letters.get(state.name, 0),
            pauses.get(state.name),
        )
        for state in states
    ]
    return QueueOverview(pending_counts, reports) if reports else complete


def queues(system: System, letters: Mapping[str, int] | None = None) -> list[QueueReport]:
    """Return the plan's queues in their order, then the dead-letter queue, then all other queues by name.

    Args:
        system: The plan and its app.
        letters: The number of waiting dead letters by queue. By default they are counted in the records.

    Raises:
        BrokerError: If the broker is unreachable.
        RecordsError: If the dead letters cannot be counted.
    """
    result = read_queue_overview(system, {})
    if result.broker_error is not None:
        raise result.broker_error
    counts = count_dead_letters(system.plan) if letters is None else letters
    return [replace(report, letters=counts.get(report.name, 0)) for report in result.queues]


def queue_reports_without_dead_letter_counts(system: System) -> list[QueueReport]:
    """Return the same as `queues`, without reading the records. `letters` is None."""
    return [replace(report, letters=None) for report in queues(system, {})]


def is_recorder_missing(system: System) -> bool:
    """Return whether the broker shows that no recorder is running. It is False if the broker cannot tell."""
    try:
        reports = queue_reports_without_dead_letter_counts(system)
    except CeleriacError, OSError:  # An outage is reported elsewhere.
        return False
    return any(queue.name == system.plan.letters.queue and queue.consumers == 0 for queue in reports)


def queue_states_with_consumer_counts(
    system: System, broker: BrokerPendingStore, age_if_empty: float | None = None
) -> list[QueueState]:
    """Return the state of each queue from the last `broker.count()`, adding empty queues and live consumer counts."""
    plan = system.plan
    states = dict(broker.queue_states)
    if not broker.admin.is_searchable:
        return list(states.values())
    for name in (*plan.queues, plan.letters.queue):
        states.setdefault(name, QueueState(name=name, ready=0, delayed=0, unacked=0))
    try:
        consumers = _read_consumers(system, broker.admin)
        is_complete = True
    except UnreadableReplies:
        consumers = _read_consumers(System(plan), broker.admin)
        is_complete = False
    consumer_counts = _count_workers_by_queue(consumers)
    return [
        replace(
            state,
            consumers=queue_consumer_count(plan, consumer_counts, name)
            if is_complete
            else consumer_counts.get(name),
            oldest_age_s=state.oldest_age_s if state.ready else age_if_empty,
        )
        for name, state in states.items()
    ]


def list_live_consumers(system: System) -> list[ConsumerState]:
    """Return the live consumers of the plan's broker, sorted by name. See `all_consumers`."""
    return [consumer for consumer in all_consumers(system) if is_consumer_alive(consumer)]


def all_consumers(system: System) -> list[ConsumerState]:
    """Return all consumers, including dead ones that the broker still lists, sorted by name.

    Args:
        system: The plan and its app.

    Raises:
        BrokerError: If the broker is unreachable, or if it does not list consumers and the system has no app.
    """
    plan = system.plan
    if system.has_app and not capabilities_of(plan.broker).has_view:
        found = query_worker_states(plan, system.app)
    else:
        with open_searchable_admin(plan) as admin:
            found = _read_consumers(system, admin)
    return sorted(found, key=lambda consumer: (consumer.name, consumer.pid))


def require_celeriac_workers(system: System, action: str, queue: str | None = None) -> None:
    """Refuse an action that only Celeriac's workers obey, if a stock Celery worker would ignore it.

    Args:
        system: The plan and its app.
        action: The name of the action, such as "pause".
        queue: The queue that the action applies to, or None if it can apply to any of the plan's queues.

    Raises:
        BrokerError: If the plan only observes an application, or if a stock worker consumes the queue.
    """
    who = "stock Celery workers"
    if not system.plan.observing:
        try:
            names = _find_workers_without_celeriac(system, {queue} if queue else set(system.plan.queues))
        except BrokerUnavailable, AppError:
            return  # The action must remain possible during an outage.
        if not names:
            return
        who = f"the stock Celery worker{'s' * (len(names) > 1)} {', '.join(names)}"
    raise BrokerError(
        "BROKER-647",
        f'"{action}" was refused, because {who} would ignore it and keep running tasks.',
        fix="run the workers with `celeriac worker`, or stop them consuming with "
        f"`celery control cancel_consumer {queue or 'QUEUE'}`",
    )


def count_consumers_by_queue(view: BrokerAdmin) -> Counter[str]:
    """Count the live consumers of each queue. All slots of one worker count as one consumer."""
    return _count_workers_by_queue(view.consumers())


def queue_consumer_count(plan: Plan, readers: Mapping[str, int], queue: str) -> int | None:
    """Return the number of a queue's consumers, or None if none was found and the broker cannot list workers."""
    broker = capabilities_of(plan.broker, plan.celery.get("broker_transport"))
    return readers.get(queue) or (0 if broker.shows_workers else None)


def is_consumer_alive(consumer: ConsumerState) -> bool:
    """Return whether a consumer's process is alive. One on another host counts as alive until its lease expires."""
    return not consumer.is_expired and process_may_be_alive(consumer.host, consumer.pid)


def count_dead_letters(plan: Plan) -> Counter[str]:
    """Count the dead letters that are waiting for a decision, by queue."""
    with closing(records.DeadLetterStore(plan.state, plan.folder)) as store:
        return Counter(store.count_by_queue(records.LetterFilter(states=("waiting",))))


def read_full_server(plan: Plan) -> ServerState | None:
    """Return the state and the contents of the broker's server, if it reports that its memory is nearly full."""
    try:
        state: ServerState | None = read_server(plan, "redis", None)
    except BrokerError:
        return None  # A provider may have disabled INFO. An outage is reported with the queues.
    return state if state is not None and state.is_nearly_full else None


def unknown_queue_error(queue: str, known: list[str]) -> BrokerError:
    """Return the error for a queue that is not among the `known` ones."""
    message = f'there is no queue "{queue}".'
    return BrokerError("BROKER-015", message, known=known, fix="use one of these names", is_not_found=True)


def _read_consumers(system: System, admin: BrokerAdmin) -> list[ConsumerState]:
    named = map(name_consumer_after_its_worker, admin.consumers())
    # A process that only waits for events or for replies to remote control, such as this one, also holds a lease.
    leased = [consumer for consumer in named if consumer.queues or consumer.unacked or "@" in consumer.name]
    if not system.has_app or not (names := admin.workers_without_lease()):
        return leased
    try:
        app = system.app
    except AppError:
        app = create_app_without_tasks(system.plan)
    return [*leased, *query_worker_states(system.plan, app, names)]


def _find_workers_without_celeriac(system: System, names: set[str]) -> list[str]:
    broker = capabilities_of(system.plan.broker)
    if not broker.admits_stock_workers:
        return []
    workers = [
        consumer.name
        for consumer in list_live_consumers(system)
        # Only a worker that was found by remote control, and not by its lease, has no count of held messages.
        if consumer.unacked is None and (not names or names & set(consumer.queues))
    ]
    return find_workers_without_celeriac(system.plan, system.app, workers) if workers else []


def _count_workers_by_queue(found: Iterable[ConsumerState]) -> Counter[str]:
    # A name that contains a host belongs to a worker, and all of its slots share it.
    pairs = {
        (consumer.name if "@" in consumer.name else consumer.id, queue)
        for consumer in found
        if is_consumer_alive(consumer)
        for queue in consumer.queues
    }
    return Counter(queue for _, queue in pairs)


def _build_queue_report(
    plan: Plan, state: QueueState, pending_counts: PendingCounts, letters: int | None, pause: Pause | None
) -> QueueReport:
    name, declared = state.name, plan.queues.get(state.name)
    max_wait_s = declared.max_wait.total_seconds() if declared and declared.max_wait else None
    waiting = state.ready + (state.delayed or 0) + pending_counts.known_task_count(name, "blocked")
    is_task_queue = name not in (plan.letters.queue, DELAYED)
    return QueueReport(
        name=name,
        ready=state.ready,
        delayed=state.delayed,
        unacked=state.unacked,
        blocked=pending_counts.total(name, "blocked") if is_task_queue else 0,
        blocked_by=pending_counts.blocked_counts_by_reason(name),
        staged=pending_counts.total(name, "staged") if is_task_queue else 0,
        staged_in=pending_counts.counts_by_store(name, "staged"),
        oldest_age_s=state.oldest_age_s,
        oldest_blocked_s=pending_counts.oldest_age_s(name, "blocked"),
        max_wait_s=max_wait_s,
        max_length=declared.max_length if declared and declared.max_length is not None else state.max_length,
        is_late=not pause and max_wait_s is not None and (state.oldest_age_s or 0.0) > max_wait_s,
        # Dead letters wait safely while no recorder is running.
        is_unread=not pause and waiting > 0 and state.consumers == 0 and is_task_queue,
        consumers=state.consumers,
        letters=letters,
        is_declared=declared is not None,
        paused_at=pause.since if pause else None,
        paused_until=pause.until if pause else None,
        unseen=tuple(map(str, pending_counts.gaps)),
        is_estimated=state.is_estimated or pending_counts.is_estimated(name),
        runnable=0 if pause else pending_counts.runnable_count(name),
    )
