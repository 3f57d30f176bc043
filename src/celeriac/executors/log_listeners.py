"""The standard library's queue listeners, whose threads a fork does not copy."""

import queue
from contextlib import suppress
from logging.handlers import QueueListener
from typing import Any

from celeriac.internals.python import restart_listener, thread_of_listener

#: How long an exiting slot waits for a listener to write its remaining records.
_FLUSH_S = 3.0


class InheritedListeners:
    """The listeners that were running in the worker when it forked this slot."""

    def __init__(self) -> None:
        self._listeners: list[QueueListener] = []

    def adopt(self, listeners: list[QueueListener]) -> None:
        """Empty the queues of the listeners that have lost their threads. The worker writes those records itself."""
        for listener in filter(_has_lost_thread, listeners):
            records: Any = listener.queue
            if isinstance(records, queue.Queue):
                # This also replaces the locks, on which the worker's thread was waiting.
                queue.Queue.__init__(records, records.maxsize)
            elif isinstance(records, queue.SimpleQueue):
                with suppress(queue.Empty):
                    while True:
                        records.get_nowait()
            else:
                continue  # Other queues, such as that of `multiprocessing`, still lead to the worker's listener.
            self._listeners.append(listener)

    def restart(self, **_: object) -> None:
        """Start the listeners that the application's own `worker_process_init` handlers have not started."""
        for listener in filter(_has_lost_thread, self._listeners):
            restart_listener(listener)

    def flush(self, **_: object) -> None:
        """Wait for the remaining records, because a slot exits without running `atexit` functions."""
        for listener in self._listeners:
            thread = thread_of_listener(listener)
            if thread is not None and thread.is_alive():
                with suppress(queue.Full):
                    listener.enqueue_sentinel()
                thread.join(_FLUSH_S)


def _has_lost_thread(listener: QueueListener) -> bool:
    thread = thread_of_listener(listener)
    return thread is not None and not thread.is_alive()


LISTENERS = InheritedListeners()
