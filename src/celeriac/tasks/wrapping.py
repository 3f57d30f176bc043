"""Connects a task's methods to the run path, which a process that only sends never loads."""

from collections.abc import Callable
from functools import partial, wraps
from types import CoroutineType

from celeriac.internals.celery import wrap_autoretried_function
from celeriac.lazy_names import loaded_names
from celeriac.protocols import ANNOTATED_CALL, BoundTask
from celeriac.publish.continuations import continuing
from celeriac.steps.journals.replacing import marking_replacement
from celeriac.tasks.final_groups import replace_with_one_result
lazy from celeriac.tasks.backoff import restore_arguments, retry_once
lazy from celeriac.tasks.coroutines import complete_task_coroutine
lazy from celeriac.tasks.eager import apply_with_retries
lazy from celeriac.tasks.running import run_task
lazy from celeriac.tasks.typed.annotations import AnnotatedCall

__dir__ = loaded_names(globals())

_WRAPPED_MARKER = "celeriac_guarded"


def wrap_task_run(task: BoundTask) -> None:
    """Wrap `task.run` in the run path, unless it already is.

    Celery's `autoretry_for` wraps the result. Eager runs retry eagerly, and direct calls only run the function.
    """
    function = task.run
    if hasattr(function, _WRAPPED_MARKER):
        return
    wrap_autoretried_function(task, partial(_inside_autoretry, task))
    annotated = None
    if hasattr(task, ANNOTATED_CALL):
        annotated = vars(task)[ANNOTATED_CALL] = AnnotatedCall(function)

    @wraps(function)
    def run_with_policy(*args: object, **kwargs: object) -> object:
        return run_task(task, function, annotated, args, kwargs)

    # Unlike `partial`, these functions do not resolve a lazy import until they are called.
    def retry(*args: object, **options: object) -> object:
        return retry_once(task, *args, **options)

    def apply(*args: object, **options: object) -> object:
        return apply_with_retries(task, *args, **options)

    setattr(run_with_policy, _WRAPPED_MARKER, True)
    task.run = run_with_policy
    vars(task)["retry"] = retry
    vars(task)["apply"] = apply
    vars(task)["replace"] = partial(replace_with_one_result, task)
    task.on_replace = continuing(marking_replacement(task))


def _inside_autoretry(task: BoundTask, function: Callable[..., object]) -> Callable[..., object]:
    """Let an existing wrapper for `autoretry_for` see a coroutine's errors, and resend the original arguments."""

    @wraps(function)
    def call(*args: object, **kwargs: object) -> object:
        try:
            returned = function(*args, **kwargs)
            if type(returned) is CoroutineType:
                return complete_task_coroutine(task, function, returned)
        except tuple(getattr(task, "autoretry_for", ())):
            restore_arguments(task)
            raise
        return returned

    return call
