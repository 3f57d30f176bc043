"""Turns a task's own `sys.exit()` into its failure, so that the exit does not count as a crash."""

from celery.exceptions import WorkerLostError, WorkerShutdown, WorkerTerminate

from celeriac.flow.exceptions import exit_error
from celeriac.internals.billiard import has_received_termination_signal
from celeriac.protocols import BoundTask
from celeriac.system.pool_process import SLOT


def ends_only_task(ending: SystemExit) -> bool:
    """Return whether an exit in a worker ends only the task. A terminated process or a task's fork must really exit."""
    is_fork = SLOT.is_pool_process and not SLOT.is_own_process
    if is_fork or has_received_termination_signal():
        return False
    return not isinstance(ending, WorkerShutdown | WorkerTerminate)


def failure_of_exit(task: BoundTask, ending: SystemExit) -> WorkerLostError:
    """Return the error with which a task fails that has exited."""
    explanation = (
        f"{task.name} called sys.exit({ending.code!r}), so it has no result. "
        "If it runs a command that exits, catch SystemExit, or pass standalone_mode=False to click."
    )
    return exit_error(explanation, ending.code)
