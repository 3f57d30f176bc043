"""What an app with a plan adds to the start of a worker or a beat. A sender imports none of that code."""

from celery import Celery, concurrency, signals
from kombu.utils.imports import symbol_by_name
lazy from celery.beat import Service

from celeriac.flow import flow_of
from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
from celeriac.protocols import Worker, WorkerConsumer
from celeriac.runtime import find_runtime
lazy from celeriac.app.checks.verification import check_starting_beat
lazy from celeriac.app.deployment.recording import record_in_background
lazy from celeriac.app.pending_stores.forwarding import FallbackTaskForwardingBootstep
lazy from celeriac.app.services.inspect_commands import enable_stack_dumps_and_log_buffering
lazy from celeriac.executors.prefork import TaskPool
lazy from celeriac.executors.startup import on_worker_init
lazy from celeriac.history.task_events import enable_task_events
lazy from celeriac.publish.outbox.relay import start_relay_when_worker_is_ready

__dir__ = loaded_names(globals())

_WORKER_STEPS = (
    "celeriac.flow.blocked.sweep_step:SweepStep",
    "celeriac.app.checks.verification:VerificationStep",
    "celeriac.app.services.retention:JanitorStep",
    "celeriac.executors.lost_leases:LeaseGuard",
    "celeriac.worker.orphans:OrphanStep",
    "celeriac.executors.draining:DrainingControl",
    "celeriac.executors.stopping:Shutdown",
)
_CONSUMER_STEPS = (
    "celeriac.flow.interventions.pauses:PauseStep",
    "celeriac.executors.broker_settings:BrokerSettingsStep",
)


def hook_into_processes(app: Celery, plan: Plan) -> None:
    """Connect the signals, which all apps of a process share, and add the app's bootsteps."""
    for receiver in (
        _select_classes,
        _enable_inspection,
        _preload_store_driver,
        _prepare_executor,
        _start_relay,
    ):
        signals.worker_init.connect(receiver, weak=False)
    signals.worker_ready.connect(_record_release, weak=False)
    signals.beat_init.connect(_check_beat, weak=False)
    app.steps["worker"].update(_WORKER_STEPS)
    app.steps["consumer"].update(_CONSUMER_STEPS)
    if len(plan.brokers) > 1:
        app.steps["worker"].add(FallbackTaskForwardingBootstep)
    if plan.records is not None:
        enable_task_events(app)


def _select_classes(sender: Worker, **_: object) -> None:
    """Select the pool class and the consumer class that the worker's executor requires."""
    pool = concurrency.get_implementation(sender.pool_cls)
    if pool.__module__ == "celery.concurrency.prefork":
        sender.pool_cls = TaskPool
    # Use an attribute of the class, because importing the executors would slow down every sender.
    consumer_factory = getattr(pool, "consumer_factory", None)
    if consumer_factory is not None:
        sender.consumer_cls = symbol_by_name(consumer_factory)(symbol_by_name(sender.consumer_cls))


def _enable_inspection(sender: Worker, **_: object) -> None:
    enable_stack_dumps_and_log_buffering(sender.app)


def _preload_store_driver(sender: Worker, **_: object) -> None:
    if (flow := flow_of(sender.app)) is not None:
        flow.preload_store_driver()


def _prepare_executor(sender: Worker, **_: object) -> None:
    on_worker_init(sender=sender)


def _start_relay(sender: Worker, **_: object) -> None:
    runtime = find_runtime(sender.app)
    # Import SQLAlchemy only if the plan has an outbox.
    if runtime is not None and runtime.plan.outbox_url is not None:
        start_relay_when_worker_is_ready(sender.app)


def _record_release(sender: WorkerConsumer, **_: object) -> None:
    record_in_background(sender)


def _check_beat(sender: Service, **_: object) -> None:
    check_starting_beat(sender)
