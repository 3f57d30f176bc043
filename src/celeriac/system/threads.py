"""Which thread the caller is in, and the threads in which coroutines call blocking functions."""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from greenlet import getcurrent

from celeriac.system.forks import ProcessLocal

# Not the loop's default executor: during a broker outage, blocked sends would hold up DNS lookups.
_executor = ProcessLocal(lambda: ThreadPoolExecutor(10, thread_name_prefix="celeriac-async"))


async def run_in_thread[T](function: Callable[[], T]) -> T:
    """Run a blocking function in a thread, with the caller's context variables."""
    context = contextvars.copy_context()
    return await asyncio.get_running_loop().run_in_executor(_executor.get(), context.run, function)


def is_main_thread() -> bool:
    """Return whether this is the main thread, whose event loop no other task shares."""
    return getcurrent().parent is None and threading.current_thread() is threading.main_thread()
