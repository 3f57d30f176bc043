"""The processes executor, in which each slot is a forked process that takes, runs and acknowledges its own messages.

A slot is a billiard pool worker (`slot_worker`). The parent is Celery's worker. It never handles a task, and owns
whatever must outlive a slot or stay current while its task is busy: leases, events and the report of running tasks.
- Shared memory shows the running task (`slot_memory`, `message_copy`) and carries its events (`events`).
- Signals enforce the limits: SIGUSR1 for the soft limit, and SIGTERM followed by SIGKILL for the hard limit.
- A socket (`commands`) carries revocations and configuration changes.

When a slot dies, the parent (`recovery`) passes the running task to its `Request`, so retries, dead letters and events
behave as with prefork. Prefetched tasks are requeued without counting as a crash. If the parent dies, the slots exit
and their leases expire.

Until the parent has recovered a dead slot's tasks, other workers must not receive them:
- On SQLite, the parent holds a second lock on the slot's consumer file, and moves the rows in one transaction.
- On Redis, the parent settles the messages under the slot's lease, and then ends the lease.
- On RabbitMQ, the parent is the only consumer, and the slots take their messages from it (`dispatcher`).
"""

from celeriac.executors.processes.prefork_pool import TaskPool

__all__ = ["TaskPool"]
