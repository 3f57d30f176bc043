"""The processes executor, in which the main process receives messages, and forked slots decode and run them.

A slot is a billiard pool worker (`slot_worker`). The parent is Celery's worker and the only consumer. It runs no task
code, and owns whatever must outlive a slot or stay current while its task is busy.
- A socket (`task_socket`) carries messages from the parent (`dispatcher`) to the slots (`dispatched`), and reports.
- Shared memory shows the running task (`slot_memory`, `message_copy`) and carries its events (`events`).
- Signals enforce the limits: SIGUSR1 for the soft limit, and SIGTERM followed by SIGKILL for the hard limit.
- Another socket (`commands`) carries revocations and configuration changes.

When a slot dies, the parent (`recovery`) passes the running task to its `Request`, so retries, dead letters and events
behave as with prefork. If the parent dies, the slots exit, and the broker delivers their messages again.
"""

from celeriac.executors.processes.prefork_pool import TaskPool

__all__ = ["TaskPool"]
