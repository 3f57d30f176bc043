"""The workers, and a page for each with actions to resize and drain it."""

from __future__ import annotations

from functools import partial
from itertools import groupby

import msgspec

from celeriac.console import reads
from celeriac.console.context import ConsoleContext
from celeriac.console.errors import not_found_error
from celeriac.console.page import (
    ActionResult,
    ActionRoute,
    ConsoleSection,
    PageContent,
    PageRequest,
    PageRoute,
)
from celeriac.console.rendering import quote_path_segment
from celeriac.control.acting import format_count
from celeriac.control.processes import ProcessState, read_supervisor_state
from celeriac.control.work import pool_of_worker
from celeriac.control.workers import (
    WorkerDetails,
    drain_worker,
    enable_task_events_on_workers,
    query_worker_details,
    resize_worker,
)
from celeriac.transports.admin import ConsumerState

_SLOTS = {"slots": "The number of slots. Defaults to 1."}


class WorkerView(msgspec.Struct, frozen=True, kw_only=True):
    """One worker. `held` counts its reserved and running tasks, and is None if the broker does not report that."""

    name: str
    pool: str
    host: str
    pids: tuple[int, ...]
    queues: tuple[str, ...]
    running: int
    held: int | None


class Workers(msgspec.Struct, frozen=True, kw_only=True):
    """The running workers.

    Attributes:
        processes: The processes that `celeriac up` supervises on this host.
        missing: For each pool, how many workers it lacks compared with the plan.
        trouble: Why the workers could not be loaded.
    """

    workers: tuple[WorkerView, ...]
    processes: tuple[ProcessState, ...]
    missing: dict[str, int]
    trouble: str | None


class WorkerPage(msgspec.Struct, frozen=True, kw_only=True):
    """One worker. `details` is None if the worker did not reply, and `trouble` says why if that is known."""

    worker: WorkerView
    details: WorkerDetails | None
    trouble: str | None


def list_workers(context: ConsoleContext, _: PageRequest) -> PageContent:
    """List the running workers, and the pools that have fewer workers than the plan requires."""
    reading = reads.read_worker_consumers(context)
    workers = _merge_consumers_by_worker(reading.value or [])
    supervisor = context.cached_read("up", lambda: read_supervisor_state(context.plan)).value
    shortfall = {
        name: pool.workers.min - sum(worker.pool == name for worker in workers)
        for name, pool in context.plan.pools.items()
    }
    return PageContent(
        Workers(
            workers=workers,
            processes=supervisor.processes if supervisor else (),
            missing={name: count for name, count in shortfall.items() if workers and count > 0},
            trouble=reading.error,
        ),
        status=503 if reading.error else 200,
    )


def show_worker(context: ConsoleContext, request: PageRequest) -> PageContent:
    """Query one worker, and show its slots, tasks, memory use and versions."""
    name = request.path["worker"]
    worker = next(
        (
            worker
            for worker in _merge_consumers_by_worker(reads.read_worker_consumers(context).value_or_raise())
            if worker.name == name
        ),
        None,
    )
    if worker is None:
        raise not_found_error(f'A running worker named "{name}"', "Workers page")
    details = context.cached_read(
        ("worker", name),
        lambda: query_worker_details(context.plan, context.app(), name),
        ttl_s=2.0,
        stale_s=6.0,
    )
    return PageContent(WorkerPage(worker=worker, details=details.value, trouble=details.error))


def _resize_worker(direction: int, context: ConsoleContext, request: PageRequest) -> ActionResult:
    name, slots = request.path["worker"], request.int_parameter("slots") or 1
    resize_worker(context.plan, context.app(), name, direction * slots)
    change = (
        f"Added {format_count(slots, 'slot')} to"
        if direction > 0
        else f"Removed {format_count(slots, 'slot')} from"
    )
    return ActionResult(f"{change} {name}, until it restarts.", f"/workers/{quote_path_segment(name)}")


def drain_selected_worker(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Make a worker finish its tasks and exit."""
    name = request.path["worker"]
    drain_worker(context.plan, context.app(), name)
    return ActionResult(f"{name} is finishing its running tasks and will then exit.", "/workers")


def enable_task_events(context: ConsoleContext, _: PageRequest) -> ActionResult:
    """Enable task events on all running workers."""
    workers = enable_task_events_on_workers(context.plan, context.app())
    return ActionResult(
        f"Enabled task events on {format_count(len(workers), 'worker')}. Tasks will appear as they run.",
        "/tasks",
        {"workers": workers},
    )


def _merge_consumers_by_worker(consumers: list[ConsumerState]) -> tuple[WorkerView, ...]:
    """Combine the consumers of each worker. With the `processes` executor, every slot is a consumer."""
    workers = []
    for name, group in groupby(
        sorted(consumers, key=lambda consumer: consumer.name), lambda consumer: consumer.name
    ):
        worker_consumers = list(group)
        unacked = [consumer.unacked for consumer in worker_consumers if consumer.unacked is not None]
        workers.append(
            WorkerView(
                name=name,
                pool=pool_of_worker(name),
                host=worker_consumers[0].host,
                pids=tuple(consumer.pid for consumer in worker_consumers),
                queues=tuple(sorted({queue for consumer in worker_consumers for queue in consumer.queues})),
                running=sum(consumer.running for consumer in worker_consumers),
                held=sum(unacked) if unacked else None,
            )
        )
    return tuple(workers)


SECTION = ConsoleSection(
    [
        PageRoute("/workers", "workers.html", list_workers, "The running workers", Workers, "/workers"),
        PageRoute(
            "/workers/{worker}",
            "worker.html",
            show_worker,
            "A worker's slots, tasks, memory and version",
            WorkerPage,
            "/workers",
        ),
    ],
    [
        ActionRoute(
            "/workers/{worker}/grow", "scale", partial(_resize_worker, 1), "Add slots to a worker", _SLOTS
        ),
        ActionRoute(
            "/workers/{worker}/shrink",
            "scale",
            partial(_resize_worker, -1),
            "Remove slots from a worker",
            _SLOTS,
        ),
        ActionRoute(
            "/workers/{worker}/drain",
            "drain",
            drain_selected_worker,
            "Make a worker finish its running tasks and exit",
        ),
        ActionRoute(
            "/events/enable", "events", enable_task_events, "Enable task events on all running workers"
        ),
    ],
)
