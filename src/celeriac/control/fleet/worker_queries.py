"""Queries that the workers themselves answer, for facts that the broker does not record.

Workers are asked by remote control. On a broker without it, this host's workers are known by their heartbeat files.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec
from kombu.exceptions import ContentDisallowed, DecodeError, KombuError
lazy from celery import Celery

from celeriac.app.setup.broker_selection import supports_remote_control
from celeriac.errors import BrokerError, CeleriacError
from celeriac.observe.heartbeat import heartbeats_folder
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.runtime import POLICIES_SETTING
from celeriac.transports.admin import ConsumerState
from celeriac.transports.generic import broker_unreachable_error, summarize_error
from celeriac.transports.registry import load_driver, probe_broker
from celeriac.transports.settings import BrokerSettings
from celeriac_probe import heartbeats

#: A worker whose event loop is blocked for longer than this is not seen.
REPLY_TIMEOUT_S = 1.5


class UnreadableReplies(BrokerError):
    """The broker is reachable, but workers reply to remote control in a format that this process does not read."""


class TaskOnWorker(msgspec.Struct, frozen=True, kw_only=True):
    """A task that a worker has reserved or is running."""

    id: str
    task: str
    worker: str
    is_running: bool
    queue: str | None = None
    started_at: float | None = None


def require_reachable_broker(plan: Plan) -> None:
    """Raise `BrokerError` if the plan's broker is unreachable."""
    reason = probe_broker(BrokerSettings.from_plan(plan))
    if reason is not None:
        raise broker_unreachable_error(plan.broker, reason)


@contextmanager
def open_remote_control(plan: Plan, app: Celery) -> Iterator[Any]:
    """Provide `app.control`. Raise `BrokerError` if the broker is unreachable before or during the block."""
    # Celery would otherwise retry the connection for a long time.
    require_reachable_broker(plan)
    if plan.observing:
        load_driver(capabilities_of(plan.broker)).require_matching_options(BrokerSettings.from_plan(plan))
    connection: Any = app.connection_for_write()
    try:
        yield app.control
    except CeleriacError:
        raise
    except (ContentDisallowed, DecodeError) as error:
        raise UnreadableReplies(
            "BROKER-661",
            f"the workers cannot be queried, because they reply with their task serializer: {summarize_error(error)}",
            fix="use the app (-A) or its plan instead of --broker, so that its accept_content applies",
        ) from error
    except (KombuError, OSError, *connection.connection_errors, *connection.channel_errors) as error:
        raise broker_unreachable_error(plan.broker, summarize_error(error)) from error


def query_worker_states(plan: Plan, app: Celery, names: Sequence[str] | None = None) -> list[ConsumerState]:
    """Return the workers that reply, out of `names` or out of all workers. The recorder does not reply.

    Raises:
        BrokerError: If the broker is unreachable.
    """
    if not supports_remote_control(app):
        require_reachable_broker(plan)
        return _worker_states_from_local_heartbeats(plan)
    with open_remote_control(plan, app) as control:
        queues: dict[str, Any] = _make_inspector(control, names).active_queues() or {}
        if not queues:
            return []
        stats: dict[str, Any] = _make_inspector(control, list(queues)).stats() or {}
        active: dict[str, Any] = _make_inspector(control, list(queues)).active() or {}
    return [
        ConsumerState(
            id=name,
            name=name,
            # Without a process id, a worker on this host would be taken for dead.
            host=name.partition("@")[2] if name in stats else "",
            pid=int(stats.get(name, {}).get("pid", 0)),
            queues=tuple(sorted(queue["name"] for queue in consumed)),
            unacked=None,
            running=len(active.get(name, ())),
            processed=sum(stats[name].get("total", {}).values()) if name in stats else None,
        )
        for name, consumed in sorted(queues.items())
    ]


def query_consumed_queues(plan: Plan, app: Celery) -> list[str]:
    """Return the names of the queues that the workers say they consume."""
    with open_remote_control(plan, app) as control:
        replies: dict[str, Any] = _make_inspector(control).active_queues() or {}
    return sorted({queue["name"] for queues in replies.values() for queue in queues})


def find_workers_without_celeriac(plan: Plan, app: Celery, names: Sequence[str]) -> list[str]:
    """Return those of the named workers that reply and that run without Celeriac."""
    if not names or not supports_remote_control(app):
        return []
    with open_remote_control(plan, app) as control:
        settings: dict[str, Any] = _make_inspector(control, names).conf() or {}
    return sorted(
        name for name, conf in settings.items() if "error" not in conf and POLICIES_SETTING not in conf
    )


def find_task_on_workers(plan: Plan, app: Celery, task_id: str) -> TaskOnWorker | None:
    """Ask all workers for a task, and return None if none of them has it."""
    with open_remote_control(plan, app) as control:
        replies: dict[str, Any] = _make_inspector(control).query_task(task_id) or {}
    found = [
        _task_from_inspect_reply(info, worker, is_running=state == "active")
        for worker, tasks in sorted(replies.items())
        for state, info in tasks.values()
    ]
    # A worker that lost its connection can still be running a task that another worker has reserved since.
    return max(found, key=lambda task: task.is_running, default=None)


def query_running_and_reserved_tasks(plan: Plan, app: Celery) -> list[TaskOnWorker]:
    """Ask all workers for their running and reserved tasks."""
    with open_remote_control(plan, app) as control:
        replies = ((True, _make_inspector(control).active()), (False, _make_inspector(control).reserved()))
    return [
        _task_from_inspect_reply(info, worker, is_running=is_running)
        for is_running, reply in replies
        for worker, tasks in (reply or {}).items()
        for info in tasks
    ]


def live_local_worker_heartbeats(plan: Plan) -> list[heartbeats.Heartbeat]:
    """Return the heartbeats of this host's live workers."""
    return [heartbeat for heartbeat in heartbeats.read_all(str(heartbeats_folder(plan))) if heartbeat.alive]


def pool_of_worker(worker: str) -> str:
    """Return the pool of a worker, given a name such as "web-1@host"."""
    return worker.partition("@")[0].rpartition("-")[0]


def _make_inspector(control: Any, names: Sequence[str] | None = None) -> Any:
    if names is None:
        return control.inspect(timeout=REPLY_TIMEOUT_S)
    return control.inspect(destination=list(names), limit=len(names), timeout=REPLY_TIMEOUT_S)


def _task_from_inspect_reply(info: dict[str, Any], worker: str, *, is_running: bool) -> TaskOnWorker:
    delivery = info.get("delivery_info") or {}
    return TaskOnWorker(
        id=info["id"],
        task=info["name"],
        worker=worker,
        is_running=is_running,
        queue=delivery.get("queue") or delivery.get("routing_key"),
        started_at=info.get("time_start"),
    )


def _worker_states_from_local_heartbeats(plan: Plan) -> list[ConsumerState]:
    workers = []
    for heartbeat in live_local_worker_heartbeats(plan):
        pool = plan.pools.get(pool_of_worker(heartbeat.name))
        workers.append(
            ConsumerState(
                id=heartbeat.name,
                name=heartbeat.name,
                host=heartbeat.name.partition("@")[2],
                pid=heartbeat.pid,
                queues=tuple(sorted(pool.queues)) if pool is not None else (),
                unacked=None,
                running=heartbeat.busy,
                processed=heartbeat.ended,
            )
        )
    return workers
