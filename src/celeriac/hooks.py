"""Hooks: callbacks that observe the lifecycle of an app's tasks, or keep a task from running."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from celery import Celery, signals

from celeriac.events import emit
from celeriac.message.stubs import is_placeholder


class _NotLoaded(dict[str, Any]):
    """The keyword arguments of a run whose real ones are in the payload store."""


class Run(NamedTuple):
    """One run of a task, as hooks see it.

    Attributes:
        queue: The queue that delivered its message, or "" if the broker does not report it.
        attempt: The attempt number, starting at 1.
    """

    task: str
    task_id: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    queue: str
    attempt: int

    @property
    def is_loaded(self) -> bool:
        """False if `args` and `kwargs` are empty because they could not be loaded from the payload store."""
        return not isinstance(self.kwargs, _NotLoaded)


class Hooks:
    """Callbacks for every task of an app. Override the ones you need, and register them with `add_hooks`.

    A hook runs in the process in which its event happens, and the task waits for it. An exception in a hook is logged
    as `hook.failed` and does not affect the task, except in `admit`.
    """

    def admit(self, run: Run) -> None:
        """Called before each run. Raise `NotNow` to defer the task, or any other exception to fail it."""

    def on_start(self, run: Run) -> None:
        """Called when a run starts."""

    def on_success(self, run: Run, result: Any) -> None:
        """Called after a run has succeeded and its result has been stored."""

    def on_retry(self, run: Run, error: BaseException | None) -> None:
        """Called when a run will be retried. `error` is None if the task gave no exception."""

    def on_failure(self, run: Run, error: BaseException) -> None:
        """Called when a task has failed permanently."""

    def handle_dead_letter(self, task_id: str, reason: str) -> None:
        """Called by the recorder after it has stored a new dead letter, at most once for each."""


class HookList:
    """The hooks of one app, in the order in which they were added."""

    def __init__(self) -> None:
        self._hooks: list[Hooks] = []

    def __bool__(self) -> bool:
        return bool(self._hooks)

    def add(self, hooks: Hooks) -> None:
        """Add hooks, which are called after the existing ones."""
        self._hooks.append(hooks)

    def admit(self, run: Run) -> None:
        """Call `admit` on each of the hooks. The first exception is propagated."""
        for hooks in self._hooks:
            hooks.admit(run)

    def call_each(self, moment: str, *facts: Any) -> None:
        """Call the method named `moment` on each of the hooks. Exceptions are logged and not propagated."""
        for hooks in self._hooks:
            call_hook_safely(getattr(hooks, moment), *facts)


def call_hook_safely(hook: Callable[..., object], *facts: Any, **more: Any) -> None:
    """Call a hook, and log any exception instead of propagating it."""
    try:
        hook(*facts, **more)
    except Exception as error:
        name = getattr(hook, "__qualname__", repr(hook))
        emit("tasks", "hook.failed", hook=name, error=repr(error))


def run_from_request(task: Any, request: Any) -> Run:
    """Build a `Run` from a task's request."""
    info, kwargs = request.delivery_info or {}, request.kwargs or {}
    return Run(
        task=task.name,
        task_id=str(request.id),
        args=request.args or (),
        kwargs=_NotLoaded() if is_placeholder(kwargs) else kwargs,
        queue=str(info.get("queue") or info.get("routing_key") or ""),
        attempt=(request.retries or 0) + 1,
    )


def connect_hooks(app: Celery, hooks: HookList) -> None:
    """Connect Celery's task signals to the hooks, for this app's tasks only."""

    def belongs_to_app(task: Any) -> bool:
        return getattr(task, "app", None) is app

    def call_start_hooks(task: Any = None, **_: Any) -> None:
        if belongs_to_app(task):
            hooks.call_each("on_start", run_from_request(task, task.request))

    def call_success_hooks(sender: Any = None, result: Any = None, **_: Any) -> None:
        if belongs_to_app(sender):
            hooks.call_each("on_success", run_from_request(sender, sender.request), result)

    def call_retry_hooks(sender: Any = None, request: Any = None, reason: Any = None, **_: Any) -> None:
        if belongs_to_app(sender):
            hooks.call_each("on_retry", run_from_request(sender, request), getattr(reason, "exc", None))

    def call_failure_hooks(sender: Any = None, exception: Any = None, **_: Any) -> None:
        if belongs_to_app(sender):
            hooks.call_each("on_failure", run_from_request(sender, sender.request), exception)

    for signal, receiver in (
        (signals.task_prerun, call_start_hooks),
        (signals.task_success, call_success_hooks),
        (signals.task_retry, call_retry_hooks),
        (signals.task_failure, call_failure_hooks),
    ):
        signal.connect(receiver, weak=False)
