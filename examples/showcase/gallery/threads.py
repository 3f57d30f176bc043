"""Checks after every run that the task process has only one thread."""

import logging
import threading
from typing import Any

from celeriac import Hooks, Run

logger = logging.getLogger(__name__)
#: Celeriac's own daemon threads enforce timeouts, such as the time limit of a blocked SQL statement. They run no task.
_CELERIAC_PREFIX = "celeriac-"


class OneThread(Hooks):
    """Logs an error for each run that leaves a thread running.

    Such a thread competes with later tasks for the interpreter and keeps running while the worker drains.
    """

    def on_success(self, run: Run, result: Any) -> None:
        self._look(run)

    def on_failure(self, run: Run, error: BaseException) -> None:
        self._look(run)

    def _look(self, run: Run) -> None:
        others = [each.name for each in threading.enumerate() if each is not threading.main_thread()]
        more = [name for name in others if not name.startswith(_CELERIAC_PREFIX)]
        if more:
            logger.error("thread rule broken by %s[%s]: %s", run.task, run.task_id, ", ".join(more))
