"""Results with a typed `get()` and an awaitable `aget()`."""

from __future__ import annotations

from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from celery.exceptions import TimeoutError as CeleryTimeoutError

from celeriac.system.threads import run_in_thread

if TYPE_CHECKING:
    from celery.result import AsyncResult as _Base
else:

    class _Base:
        """A placeholder. The real base class is known only at run time."""


R_co = TypeVar("R_co", covariant=True)


class TaskResult(_Base, Generic[R_co]):
    """The result of a `@celeriac.task`: a Celery `AsyncResult` that knows the type of its value."""

    if TYPE_CHECKING:
        id: str

        def get(self, timeout: float | None = None, *args: Any, **options: Any) -> R_co:
            """Wait for the task, and return its value or raise its exception."""

    async def aget(self, timeout: float | None = None) -> R_co:
        """Wait for the task without blocking the event loop, and return its value or raise its exception.

        Args:
            timeout: How many seconds to wait. By default, there is no limit.

        Raises:
            celery.exceptions.TimeoutError: If the task has not finished in time.
        """
        from celeriac.tasks.typed.waiting import wait_for_result  # noqa: PLC0415 - declaring a task stays cheap

        if problem := await wait_for_result(self, timeout):
            raise CeleryTimeoutError(problem)
        # Celery forbids get() inside a task because it could block, but this one returns immediately.
        return await run_in_thread(partial(self.get, disable_sync_subtasks=False))


def add_aget_to_result(result: Any) -> TaskResult[Any]:
    """Add `aget` to a result of any class, such as `EagerResult` or an app's own, and return the same object."""
    if not isinstance(result, TaskResult):
        original: Any = type(result)
        result.__class__ = _result_subclass_with_aget(original)
    typed: TaskResult[Any] = result
    return typed


# Bounded, because each app has its own result class, which keeps the app alive.
@lru_cache(maxsize=8)
def _result_subclass_with_aget(original: Any) -> type:
    def reduce_for_pickle(self: Any) -> Any:
        # A class that is created at run time cannot be pickled by name.
        factory, *rest = original.__reduce__(self)
        return (original if factory is type(self) else factory, *rest)

    namespace = {"__module__": original.__module__, "__reduce__": reduce_for_pickle}
    return type(original.__name__, (original, TaskResult), namespace)
