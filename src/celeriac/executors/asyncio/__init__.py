"""The asyncio executor, which runs thousands of `async def` tasks on one event loop in a dedicated thread.

Each task is a `AsyncioPoolJob`: an asyncio task that drives a greenlet, in which Celery's synchronous tracer runs. When
the tracer
calls the task's coroutine, the greenlet passes each awaited future to the event loop. Synchronous tasks run in a thread
pool instead.

The tracer's own work, such as signals and storing results, blocks the loop briefly between awaits. It does not see a
running loop, so Django's synchronous ORM and `asyncio.run` work there. Each greenlet has its own `current_task`,
`self.request` and context variables.

A task around which the application runs code of its own gets a thread instead of a greenlet (`task_threads`).

Time limits and revocations raise an exception at the coroutine's current `await`. Code that never awaits cannot be
interrupted, and blocks all other coroutines.
"""

from celeriac.executors.asyncio.pool import TaskPool

__all__ = ["TaskPool"]
