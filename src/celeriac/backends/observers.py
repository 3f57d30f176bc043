"""Decides whether a task's result may wait in the buffer, or must be stored before the worker continues."""

from typing import Any

from celery import signals
from celery.app.task import Task
from celery.loaders.base import BaseLoader
from celery.utils.dispatch.signal import Signal

from celeriac.internals.celery import import_path_of, signal_receivers
from celeriac.protocols import BoundTask

#: The signals and the task methods that Celery calls after it has stored an outcome.
_SIGNALS: tuple[Signal, ...] = (signals.task_success, signals.task_retry, signals.task_postrun)
_METHODS = ("on_success", "on_retry", "after_return")
#: Receivers in these modules never tell anyone that a task has finished.
_SILENT_MODULES = ("celery.", "celeriac.observe.", "celeriac.worker.task_lines")


class OutcomeObservers:
    """Finds the application code that runs after an outcome, and may expect other processes to see that outcome."""

    def __init__(self) -> None:
        self._receivers: list[list[object]] = []
        self._has_signal_observer = False
        self._is_observed_by_name: dict[str, bool] = {}

    def must_store_at_once(self, task: BoundTask) -> bool:
        """Return whether a task's outcome is observed, or could be lost because its message is already acked."""
        receivers = [signal.receivers for signal in _SIGNALS]
        if receivers != self._receivers:
            self._has_signal_observer = any(
                not import_path_of(receiver).startswith(_SILENT_MODULES)
                for signal in _SIGNALS
                for receiver in signal_receivers(signal)
            )
            self._receivers = list(map(list, receivers))
        if self._has_signal_observer or not task.acks_late:
            return True
        is_observed = self._is_observed_by_name.get(task.name)
        if is_observed is None:
            is_observed = self._is_observed_by_name[task.name] = _has_completion_callback(task)
        return is_observed


def _has_completion_callback(task: Any) -> bool:
    callbacks = [(getattr(task, name), getattr(Task, name)) for name in _METHODS]
    callbacks.append((task.app.loader.on_process_cleanup, BaseLoader.on_process_cleanup))
    return any(getattr(own, "__func__", own) is not default for own, default in callbacks) or not (
        import_path_of(task.Request).startswith(("celery.", "celeriac."))
    )
