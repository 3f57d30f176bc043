"""What Celeriac attaches to a Celery app: its plan, flow control, hooks and the destination of dead letters."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Protocol

from celeriac.errors import AppError
from celeriac.hooks import HookList
from celeriac.plan import Plan, Policy, Sending, policy_for

if TYPE_CHECKING:
    from celery import Celery
    from kombu.entity import Queue
    from kombu.message import Message

    from celeriac.flow import FlowControl
from collections.abc import Callable, Mapping

from celery import Celery

from celeriac.events import emit
from celeriac.hooks import Hooks, connect_hooks
from celeriac.records import Letter

#: where the policies travel in the app's settings, so that a pickled app (spawned pool processes) still has them
POLICIES_SETTING = "celeriac_policies"


class DeadLetterSink(Protocol):
    """Where tasks that fail for good go."""

    def publish_dead_letter(
        self,
        message: Message,
        *,
        reason: str,
        queue: str,
        exception: BaseException | None = None,
        kind: type[BaseException] | None = None,
        traceback: str | None = None,
        attempts: int = 1,
        deliveries: int = 0,
        worker: str = "",
    ) -> str:
        """Publish the letter of a message and give its id.

        reason: one of `celeriac.wire.REASONS`.
        kind: the class that was raised, where `exception` is only of a base of it.
        attempts: runs by retry, the first one included.
        deliveries: deliveries of this message that ended without an outcome.
        worker: node name of the worker it died on.
        Raises: anything; the letter is then not published, and the message must not be acked.
        """
        ...


class DelayScheduler(Protocol):
    """What has a broker hold tasks that are due later, where it does not do so by itself."""

    def delay_until_due(self, message: Message, queue: Queue) -> bool:
        """Send a task back until it is due, and ack it; return False if it is to be run now."""
        ...


class CrashCounter(Protocol):
    """Counts how many workers have died while they ran a task, where the broker does not do so by itself."""

    def count(self, message: Message) -> int:
        """Return how many deliveries of a message have ended that way."""
        ...

    def add(self, task_id: str) -> None:
        """Note that a task is being run whose message has gone back before."""
        ...

    def undo_last(self, task_id: str) -> None:
        """Forget the last note: the worker was stopped, and has not died of this task."""
        ...

    def forget(self, task_id: str) -> None:
        """Forget a task that has ended."""
        ...


@dataclass(frozen=True)
class Runtime:
    """The plan, the sink, the gate and the hooks of an app; hangs on it as `app.celeriac`.

    delays, deaths: for workers on RabbitMQ.
    """

    plan: Plan
    sink: DeadLetterSink
    gate: FlowControl | None = None
    hooks: HookList = field(default_factory=HookList)
    delays: DelayScheduler | None = None
    deaths: CrashCounter | None = None


def attach_runtime(app: Any, runtime: Runtime) -> None:
    """Hang the runtime on the app."""
    app.celeriac = runtime


def runtime_of(app: Celery) -> Runtime:
    """Return the app's runtime.

    Raises: AppError if the app is neither made nor adopted by Celeriac.
    """
    runtime = getattr(app, "celeriac", None)
    if not isinstance(runtime, Runtime):
        raise AppError(
            "APP-020",
            f'a task of the app "{app.main}" has the base class celeriac.Task, but the app has no plan',
            known=["celeriac.create_app(plan)", "celeriac.adopt(app)"],
            fix="call celeriac.adopt(app) after the app was made",
        )
    return runtime


def release_waiting_tasks(app: Any, headers: Mapping[str, Any], how: Literal["failed", "revoked"]) -> None:
    """Release the tasks that are waiting for one that will not run again. See
    `FlowControl.release_tasks_waiting_for`.
    """
    flow = runtime_of(app).gate
    if flow is not None:
        flow.release_tasks_waiting_for(headers, how)


def plan_with_only_policies(plan: Plan) -> Plan:
    """Return a plan with nothing but the policies: settings are shown to operators, and URLs hold passwords."""
    return Plan(name=plan.name, tasks=plan.tasks)


def plan_with_app_policies(app: Any) -> Plan | None:
    """Return a plan with the app's policies, also in a pool process that got the app by pickle; None if it has none."""
    runtime = getattr(app, "celeriac", None)
    if isinstance(runtime, Runtime):
        return runtime.plan
    plan = app.conf.get(POLICIES_SETTING)
    return plan if isinstance(plan, Plan) else None


def policy_of(plan: Plan, app: Any, task: str | None) -> Policy:
    """Return the policy of a task; code may say more of it than the plan."""
    known = app.tasks.get(task) if task else None
    return getattr(known, "policy", None) or policy_for(plan, task or "")


def sending_settings(app: Any) -> Sending:
    """Return how an app sends; as by default in a pool process that got the app by pickle."""
    runtime = getattr(app, "celeriac", None)
    return runtime.plan.sending if isinstance(runtime, Runtime) else Sending()


def overflow_actions_by_queue(app: Any) -> dict[str, str]:
    """Return what a sender does when a queue is full, for each queue with a bound."""
    runtime = getattr(app, "celeriac", None)
    if not isinstance(runtime, Runtime):
        return {}
    queues = runtime.plan.queues.items()
    return {name: queue.when_full for name, queue in queues if queue.max_length is not None}


def add_hooks(app: Celery, hooks: Hooks) -> Hooks:
    """Register hooks for every task of an app. Call this where the app is created, so that every process has them.

    Returns:
        The same hooks.

    Raises:
        AppError: If the app was neither created nor adopted by Celeriac.
    """
    listed = runtime_of(app).hooks
    if not listed:
        connect_hooks(app, listed)
    listed.add(hooks)
    return hooks


def dead_letter_callback(app: Celery) -> Callable[[Letter], None] | None:
    """Return what a recorder calls for each new letter: the hooks, and the task that [letters].handler names.

    None if there is nobody to tell. Nothing it does is tried again: a letter is told of at most once.
    """
    runtime = runtime_of(app)
    handler = runtime.plan.letters.handler
    if handler is None and not runtime.hooks:
        return None

    def notify(letter: Letter) -> None:
        task_id = letter.task_id or ""
        runtime.hooks.tell("handle_dead_letter", task_id, letter.reason)
        # The handler's own letters would be told of for ever.
        if handler is None or letter.task == handler:
            return
        try:
            app.send_task(handler, (task_id, letter.reason))
        except Exception as error:
            emit("app", "letter.untold", letter=letter.id, handler=handler, error=repr(error))

    return notify
