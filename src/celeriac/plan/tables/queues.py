"""Plan tables for queues and worker pools."""

from datetime import timedelta
from typing import Annotated, Literal

import msgspec

from celeriac.plan.tables import Duration, RangeConstraint, Size

WhenFull = Literal["block", "reject", "spool"]
QueueType = Literal["classic", "quorum"]


Executor = Literal["prefork", "processes", "threads", "asyncio", "solo", "gevent", "eventlet"]
ProfileName = Literal["io", "cpu", "ram", "custom"]


class Queue(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A named queue on the broker.

    max_wait: The target waiting time. `celeriac queues` and alerts report the queue as late if a message waits
        longer.
    max_length: The maximum number of ready, scheduled and blocked tasks. The embedded broker also counts tasks in
        flight. Unlimited by default.
    when_full: What sending to a full queue does. "block" waits until `[sending].deadline`, "reject" raises
        immediately, and "spool" stores the task on the sender's disk until there is space.
    type: The type of a new RabbitMQ queue. Defaults to `[celery].task_default_queue_type` if that is set. Otherwise,
        queues with `max_length` or task priorities are "classic" and the rest are "quorum".
    purge_at_start: Whether to empty the queue before workers start: each time with `celeriac up`, and once per
        deployment with rendered files. The dead-letter queue is never purged.
    """

    max_wait: Duration | None = None
    max_length: Annotated[int, RangeConstraint(1, 1_000_000_000)] | None = None
    when_full: WhenFull = "block"
    type: QueueType | None = None
    purge_at_start: bool = False


class Autoscale(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The range within which a worker scales its concurrency. Requires the prefork or processes executor.

    min: The number of slots when the worker is idle.
    max: The maximum number of slots.
    """

    min: Annotated[int, RangeConstraint(1, 10_000)]
    max: Annotated[int, RangeConstraint(1, 10_000)]


class Replicas(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The range within which a pool scales its number of workers.

    min: The number of workers when the pool is idle.
    max: The maximum number of workers.
    """

    min: Annotated[int, RangeConstraint(0, 1000)]
    max: Annotated[int, RangeConstraint(1, 1000)]


class Resources(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Resource limits for each worker. Compose, systemd and Kubernetes enforce them, but `celeriac up` does not.

    cpu: The CPU limit, such as "2", "0.5" or "500m". Unlimited by default.
    memory: The memory limit, above which the worker is killed. Unlimited by default.
    cpu_reserved: The CPU reserved for the worker. Defaults to half of `cpu`.
    memory_reserved: The memory reserved for the worker. Defaults to half of `memory`.
    gpus: The number of NVIDIA GPUs for each worker. systemd cannot assign them, so it allows access to all.
    """

    cpu: str | None = None
    memory: Size | None = None
    cpu_reserved: str | None = None
    memory_reserved: Size | None = None
    gpus: Annotated[int, RangeConstraint(1, 64)] | None = None


class Pool(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A group of identically configured workers. Omitted settings come from the profile, then from the Celery app.

    queues: The queues to consume, in order of preference. Each must be declared under `[queues]`.
    app: The import path of a separate Celery app for this pool, such as "proj.heavy:app". Defaults to the plan's app.
    profile: A preset that provides defaults for the settings below.
    executor: How a worker runs tasks. This corresponds to Celery's `--pool` option. Defaults to processes, or to
        prefork if the application requires it. `celeriac plan` shows the choice.
    concurrency: The number of tasks that each worker runs at a time (its slots).
    autoscale: A range within which the slots follow the load. A worker starts with `concurrency` slots, or else with
        the minimum. Requires prefork or processes.
    prefetch: The number of messages that a worker reserves per slot, including the running one. Except on
        SQS and in some pools on RabbitMQ, workers fetch more than this while tasks are short.
    time_limit: The run time after which a task is killed. Requires prefork, processes, asyncio or gevent.
    soft_time_limit: The run time after which SoftTimeLimitExceeded is raised in a task. Requires prefork, processes
        or asyncio.
    max_tasks_per_child: The number of tasks after which a child process is replaced. Requires prefork or processes.
    max_memory_per_child: The memory use above which a child process is replaced when its task finishes. Requires
        prefork or processes.
    gossip: Whether workers subscribe to each other's events. Celeriac does not need this.
    mingle: Whether a starting worker fetches the list of revoked tasks from other workers.
    grace: How long a stopping worker has to finish its running tasks. It then stops them, and requeues those that
        use `acks_late`. Except under `celeriac up`, it waits for twice their longest time limit if that is longer.
    replicas: The number of workers, or a range to scale within. With 0, tasks stay in the queues.
    resources: CPU and memory limits, and GPUs, for each worker.
    queue_order: How a worker chooses between its queues on SQLite, PostgreSQL and Redis. "priority" empties them in
        the listed order, and "round_robin" takes one task from each in turn. Defaults to the app's
        `queue_order_strategy` transport option, or "priority".
    """

    queues: tuple[str, ...]
    app: str | None = None
    profile: ProfileName = "custom"
    executor: Executor | None = None
    concurrency: Annotated[int, RangeConstraint(1, 10_000)] | None = None
    autoscale: Autoscale | None = None
    prefetch: Annotated[int, RangeConstraint(1, 10_000)] | None = None
    time_limit: Duration | None = None
    soft_time_limit: Duration | None = None
    max_tasks_per_child: Annotated[int, RangeConstraint(1, 1_000_000_000)] | None = None
    max_memory_per_child: Size | None = None
    gossip: bool = True
    mingle: bool = True
    grace: Duration = timedelta(seconds=60)
    replicas: Annotated[int | Replicas, RangeConstraint(0, 1000)] = 1
    resources: Resources | None = None
    queue_order: Literal["priority", "round_robin"] | None = None

    @property
    def replica_range(self) -> Replicas:
        """`replicas` as a range. For a fixed number, the minimum and maximum are equal."""
        if isinstance(self.replicas, Replicas):
            return self.replicas
        return Replicas(min=self.replicas, max=self.replicas)
