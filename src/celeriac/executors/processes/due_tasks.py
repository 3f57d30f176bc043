"""Runs a delayed task as soon as its slot receives it, if it is due.

Celery puts every task with an `eta` into its timer and raises the prefetch count by one. A slot would therefore collect
due tasks faster than it runs them, while other slots are idle.
"""

import time
from collections.abc import Callable
from typing import override

from celery.worker.request import Request
from kombu.asynchronous.timer import Entry, Timer

from celeriac.protocols import Args, Kwargs

#: A task that is due on the broker's clock may be this early on the worker's. The slot waits for it.
_CLOCK_DIFFERENCE_S = 1.0


class SlotTimer(Timer):
    """The timer of a slot's event loop. It sets due tasks aside for `run_due_tasks`."""

    def __init__(self) -> None:
        super().__init__(max_interval=60.0)
        self.due_tasks: list[tuple[float, Entry]] = []

    @override
    def call_at(
        self,
        eta: float,
        fun: Callable[..., object],
        args: Args = (),
        kwargs: Kwargs | None = None,
        priority: int = 0,
    ) -> Entry | None:
        """Schedule a call for the monotonic time `eta`."""
        latest = time.monotonic() + _CLOCK_DIFFERENCE_S
        if not (args and isinstance(args[0], Request) and eta <= latest):
            return super().call_at(eta, fun, args, kwargs, priority)
        entry = self.Entry(fun, args, kwargs)
        self.due_tasks.append((eta, entry))
        return entry

    def run_due_tasks(self) -> None:
        """Run the tasks that were set aside. Call this before the consumer can receive another message."""
        while self.due_tasks:
            eta, entry = self.due_tasks.pop(0)
            if (early_s := eta - time.monotonic()) > 0:
                time.sleep(early_s)
            self.apply_entry(entry)
